//! `tepui queue`: shows who waits for resources, for what, since when, behind whom and until when.

use std::collections::BTreeMap;
use std::process::ExitCode;

use tepui_jobs_core::schedule::format_utc;
use tepui_proto::text::escape_control;
use tepui_sdk::operator::Client;
use tepui_std_ext::duration::DurationStyle;
use tepui_views::queue::{Demand, DemandReason};
use tepui_views::{Page, Stamped, Verbatim};
use tepui_workloads::text::format_scalar;

use crate::api;
use crate::args::ClientArgs;
use crate::output::{self, Table};
use crate::watch::WatchFlag;

/// Further positions with the same reason are only counted.
const MAX_NAMED_POSITIONS: usize = 5;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui queue --watch
  tepui queue --role ml --state claiming
  tepui queue --limit 1000 --offset 1000 --output json

EACH is what one task needs. UNTIL is the latest start of a claim, or of the claim that a demand is behind,
or the end of a pause of claims.")]
pub(crate) struct QueueArgs {
    /// Only the demands of this role and its descendants.
    #[arg(long)]
    role: Option<String>,
    /// Only the demands in this state.
    #[arg(long, value_parser = ["waiting", "claiming", "preempting", "offered"])]
    state: Option<String>,
    /// Only the demands whose kind, name, role or state contains these words.
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Maximum number of rows, up to 1000.
    #[arg(long, short = 'n', default_value_t = 50, value_name = "N")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    limit: u16,
    /// Skip this many rows.
    #[arg(long, default_value_t = 0, value_name = "N")]
    offset: u32,
    #[command(flatten)]
    watch: WatchFlag,
    #[command(flatten)]
    client: ClientArgs,
}

pub(crate) async fn run(args: QueueArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let [role, state, search] =
        [&args.role, &args.state, &args.search].map(|value| value.as_deref().unwrap_or_default());
    let path = format!("/tepui/v1/view/queue?limit={}&offset={}", args.limit, args.offset);
    let path = api::with_query(&path, &[("role", role), ("state", state), ("q", search)]);

    args.watch.print(args.client.output, &|| Box::pin(render(&args, &client, &path))).await
}

async fn render(args: &QueueArgs, client: &Client, path: &str) -> anyhow::Result<String> {
    let page: Verbatim<Stamped<Page<Demand>>> = api::read_list(client, path).await?;
    let Stamped { origin, view } = &page.view;
    output::render(args.client.output, &page, || format_page(view, origin.now_ms))
}

fn format_page(page: &Page<Demand>, now_ms: u64) -> String {
    let rows = &page.items;
    let headings = ["#", "WHO", "ROLE", "TASKS", "EACH", "WAITED", "STATE", "BEHIND", "UNTIL"];

    let mut table = Table::new(headings, "no demands");
    for row in rows {
        let waited_ms = now_ms.saturating_sub(row.since_ms);
        let gang = if row.gang { " (gang)" } else { "" };
        table.row([
            row.position.to_string(),
            format_owner(row),
            row.role.clone(),
            format!("{}{gang}", row.count),
            format_needs(row),
            DurationStyle::Compact.format_ms(waited_ms),
            row.state.clone(),
            format_holder(row),
            row.until_ms.map_or("-".to_owned(), format_utc),
        ]);
    }

    table.render() + &format_reasons(rows) + &format_omitted(page)
}

fn format_owner(row: &Demand) -> String {
    let Demand { kind, name, demand, .. } = row;
    if demand == name || demand.is_empty() || kind == "job" {
        format!("{kind} {name}")
    } else {
        format!("{kind} {name} ({demand})")
    }
}

fn format_needs(row: &Demand) -> String {
    let amounts = row.resources.iter().filter(|(_, amount)| **amount > 0.0);
    let mut parts: Vec<_> = amounts.map(|(name, amount)| format_scalar(name, *amount)).collect();
    if let Some(ports) = &row.ports {
        parts.push(format!("ports:{ports}"));
    }
    parts.join(";")
}

fn format_holder(row: &Demand) -> String {
    match &row.behind {
        None if row.reason == Some(DemandReason::Behind) => "other work".to_owned(),
        None => "-".to_owned(),
        Some(holder) => format!("{} {}", holder.kind, holder.name),
    }
}

/// Lists each distinct reason once, after the positions that have it.
fn format_reasons(rows: &[Demand]) -> String {
    let mut positions: BTreeMap<String, Vec<usize>> = BTreeMap::new();
    for row in rows {
        let reason = format!("{} {}", row.why, row.remedy.as_deref().unwrap_or_default());
        positions.entry(reason).or_default().push(row.position);
    }
    let mut reasons: Vec<_> = positions.iter().collect();
    reasons.sort_by_key(|(_, positions)| positions.first());

    let mut text = String::new();
    for (reason, positions) in reasons {
        let named: Vec<_> = positions.iter().take(MAX_NAMED_POSITIONS).map(|at| format!("#{at}")).collect();
        let more = match positions.len() - named.len() {
            0 => String::new(),
            more => format!(" and {more} more"),
        };
        text += &format!("\n{}{more}: {}", named.join(", "), escape_control(reason.trim_end()));
    }
    if text.is_empty() { text } else { text + "\n" }
}

/// Returns a note if the page is not the whole list.
pub(super) fn format_omitted<T>(page: &Page<T>) -> String {
    match page.items.len() {
        shown if shown < page.total => {
            format!("\n{shown} of {} are shown; see --limit and --offset\n", page.total)
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_reason_is_printed_once_and_names_stay_text() {
        let behind = |position: u32| {
            json!({
                "position": position, "kind": "framework", "name": "a\u{1b}[2J", "demand": "workers", "role": "*",
                "count": 1, "resources": {"cpus": 0.5, "gpus": 0.0}, "ports": "[80-80]", "since_ms": 595_000,
                "state": "waiting", "reason": "behind", "why": "It is behind\u{1b}[2J.", "remedy": "Wait.",
            })
        };
        let claim = json!({
            "position": 1, "kind": "job", "name": "train", "demand": "train", "role": "ml", "count": 4, "gang": true,
            "resources": {"cpus": 8.0, "mem": 2048.0}, "since_ms": 0, "state": "claiming", "until_ms": 3_600_000,
            "why": "It claims.",
        });
        let complete = |row: serde_json::Value| {
            let mut demand = json!(Demand::default());
            demand.as_object_mut().unwrap().extend(row.as_object().unwrap().clone());
            serde_json::from_value(demand).unwrap()
        };
        let items = [claim].into_iter().chain((2..9).map(behind)).map(complete).collect();

        let text = format_page(&Page { items, total: 9 }, 600_000);
        let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
        for expected in [
            "1 job train ml 4 (gang) cpus:8;mem:2GiB 10m claiming - 1970-01-01T01:00:00Z",
            "(workers) * 1 cpus:0.5;ports:[80-80] 5s waiting other work -",
            "#1: It claims. #2, #3, #4, #5, #6 and 2 more: It is behind",
            "8 of 9 are shown",
        ] {
            assert!(words.contains(expected), "{expected}: {text}");
        }
        assert!(!text.contains("\u{1b}[2J"), "{text}");
    }
}
