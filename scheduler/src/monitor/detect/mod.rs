//! Problem detection: pure functions from one state of the cluster to what is wrong in it.

mod agents;
pub(super) mod clones;
pub(super) mod dns;
mod flink;
pub(super) mod host_tokens;
pub(super) mod offers;
mod placement;
mod queue;
pub(super) mod releases;
mod reports;
mod reserve;
mod routes;
pub(super) mod runs;
mod schedules;
pub(super) mod secrets;
pub(super) mod tasks;
pub(super) mod timing;
pub(super) mod transitions;
pub(super) mod verdicts;
mod volumes;
mod workloads;

use tepui_proto::tepui::operator::Attempt;
use tepui_proto::v1::TaskState;
use tepui_scheduler_core::ids::AgentId;
use tepui_scheduler_core::{LocalView, Registry};

use super::jobs::JobLists;
use super::problem::Problem;

/// Consecutive failures that make a crash loop.
const CRASH_LOOP_FAILURES: usize = 3;
/// A crash loop is over after twice its last interval without a failure, within these bounds.
const MIN_QUIET_MS: u64 = 60_000;
const MAX_QUIET_MS: u64 = 600_000;

#[derive(Clone, Copy)]
pub(super) struct Inputs<'a> {
    pub(super) registry: &'a Registry,
    pub(super) local: Option<&'a LocalView>,
    pub(super) jobs: &'a JobLists,
    pub(super) now_ms: u64,
}

/// Finds the problems of agents, frameworks, drivers, streams, jobs and the queue.
pub(super) fn find_problems(inputs: Inputs<'_>) -> Vec<Problem> {
    let mut problems = agents::find_problems(inputs);
    problems.extend(verdicts::find_problems(inputs));
    problems.extend(routes::find_problems(inputs.registry));
    problems.extend(reports::find_problems(inputs.registry));
    problems.extend(volumes::find_problems(inputs));
    problems.extend(workloads::find_problems(inputs));
    problems.extend(flink::find_problems(inputs, &problems));
    problems.extend(runs::find_problems(inputs));
    problems.extend(schedules::find_problems(inputs));
    problems.extend(releases::needs::find_problems(inputs));
    problems.extend(secrets::find_problems(inputs));
    problems.extend(queue::find_problems(inputs));
    problems
}

pub(super) fn is_failure(attempt: &Attempt) -> bool {
    attempt.ended_at_ms.is_some()
        && !matches!(attempt.state(), TaskState::TaskFinished | TaskState::TaskKilled)
}

/// Returns whether an agent is removed or unreachable, or has re-registered after this time. A task that started then
/// and left no exit status has probably ended with its host, which is not a crash of its own.
fn was_away_since(registry: &Registry, agent: &AgentId, time_ms: u64) -> bool {
    match registry.agents.get(agent) {
        Some(record) => record.unreachable_ms.is_some() || record.reregistered_wall_ms > time_ms,
        // A record that names no agent says nothing about a host.
        None => !agent.as_str().is_empty(),
    }
}

/// Returns whether another failure is still to be expected after two at these times.
fn is_recurring(previous_ms: u64, last_ms: u64, now_ms: u64) -> bool {
    let quiet_ms = last_ms.saturating_sub(previous_ms).saturating_mul(2).clamp(MIN_QUIET_MS, MAX_QUIET_MS);
    now_ms.saturating_sub(last_ms) < quiet_ms
}
