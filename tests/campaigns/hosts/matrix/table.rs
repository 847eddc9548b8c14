//! The matrix as a Markdown table.

use std::time::Duration;

use super::Outcome;
use super::workloads::Role;

/// Each cell has the seconds without output, and the seconds until the status named the host.
pub fn format_table(outcomes: &[Outcome]) -> String {
    let mut roles: Vec<Role> = outcomes.iter().map(|outcome| outcome.cell.role).collect();
    roles.sort();
    roles.dedup();

    let titles: Vec<String> = roles.iter().map(|role| format!("{role:?}")).collect();
    let mut lines =
        vec![format!("| Fault | {} |", titles.join(" | ")), format!("|---|{}", "--:|".repeat(roles.len()))];
    for row in outcomes.chunk_by(|left, right| left.cell.fault == right.cell.fault) {
        let mut cells = Vec::new();
        for &role in &roles {
            let outcome = row.iter().find(|outcome| outcome.cell.role == role);
            cells.push(outcome.map(format_cell).unwrap_or_default());
        }
        lines.push(format!("| `{:?}` | {} |", row[0].cell.fault, cells.join(" | ")));
    }
    lines.join("\n")
}

pub(super) fn format_cell(outcome: &Outcome) -> String {
    let verdict = if outcome.failures.is_empty() { "" } else { " failed" };
    format!("{} / {}{verdict}", format_seconds(outcome.output_gap), format_seconds(outcome.named_after))
}

fn format_seconds(time: Option<Duration>) -> String {
    time.map_or("–".to_owned(), |time| format!("{:.1}", time.as_secs_f64()))
}
