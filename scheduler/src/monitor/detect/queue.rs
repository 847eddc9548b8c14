//! Problems of the queue: guarantees that are not met, and claims that last.

use std::collections::BTreeMap;

use tepui_scheduler_core::master::{DemandState, QueueEntry, WaitReason};
use tepui_std_ext::text::format_count;

use super::Inputs;
use crate::monitor::object::{Right, Subject, quote};
use crate::monitor::problem::{self, Cause, Problem};
use crate::monitor::queue::{explain, find_owner};

/// How long a demand within a guarantee may go without a launch. A role that keeps launching has no problem.
const GUARANTEE_DELAY_MS: u64 = 10_000;
const MAX_REPORTED_CLAIMS: usize = 200;

pub(super) fn find_problems(inputs: Inputs<'_>) -> Vec<Problem> {
    let Some(local) = inputs.local else { return Vec::new() };

    let mut overdue: BTreeMap<&str, Vec<&QueueEntry>> = BTreeMap::new();
    for entry in &local.queue.entries {
        if entry.within_guarantee && inputs.now_ms.saturating_sub(entry.since_wall_ms) >= GUARANTEE_DELAY_MS {
            let top_role = entry.role.split_once('/').map_or(&*entry.role, |(top, _)| top);
            overdue.entry(top_role).or_default().push(entry);
        }
    }

    let guarantees = overdue.iter().filter_map(|(role, entries)| describe_guarantee(inputs, role, entries));
    let claims = local.queue.entries.iter().filter_map(|entry| describe_claim(inputs, entry));
    guarantees.chain(claims.take(MAX_REPORTED_CLAIMS)).collect()
}

/// Names no work, because a viewer of the role's quota may not see it.
fn describe_guarantee(inputs: Inputs<'_>, role: &str, entries: &[&QueueEntry]) -> Option<Problem> {
    let oldest = entries.iter().min_by_key(|entry| entry.since_wall_ms)?;
    let cause = explain(inputs.registry, oldest, inputs.now_ms);
    let waiting = match entries.len() {
        1 => "A demand within the guarantee waits.".to_owned(),
        number => format!("Of {number} demands within the guarantee, this is why the oldest waits."),
    };

    let remedy = match oldest.state {
        DemandState::Claiming { .. }
        | DemandState::Waiting(WaitReason::LongRunningTasks | WaitReason::OtherGuarantees) => {
            "Stop work of other roles or make it preemptible, or add agents. \
             The role's own drivers count against its guarantee."
        }
        _ => &*cause.remedy,
    };
    let command = format!("tepui queue --role {}", quote(role));
    let cause = Cause::reported(&format!("{waiting} {}", cause.why), remedy, &command);

    let subject = Subject::role(role, Right::Quotas);
    Some(
        Problem::new(problem::GUARANTEE_UNMET, subject, "is below its guarantee", cause)
            .since(oldest.since_wall_ms),
    )
}

fn describe_claim(inputs: Inputs<'_>, entry: &QueueEntry) -> Option<Problem> {
    let DemandState::Claiming { agents, .. } = &entry.state else { return None };
    let subject = find_owner(inputs.registry, inputs.jobs, &entry.key)?;
    let predicate = format!("has a long-standing claim on {}", format_count(agents.len(), "agent"));

    let cause = explain(inputs.registry, entry, inputs.now_ms);
    let problem = Problem::new(problem::CLAIM_HELD, subject, &predicate, cause);
    // A key of its own keeps this from counting as the successor of the owner's other problems.
    Some(Problem { key: format!("claim/{}/{}", entry.key.framework, entry.key.name), ..problem })
}
