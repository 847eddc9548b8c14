//! Waiting reasons: turns the state of a demand into sentences, with a remedy and a command.
//!
//! The sentences name no work and no amounts of quota, because viewers with different rights share them.

use tepui_jobs_status::JobSummary;
use tepui_proto::tepui::sharing::preemption;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::ids::AgentId;
use tepui_scheduler_core::master::{DemandState, QueueEntry, WaitReason};
use tepui_std_ext::duration::DurationStyle;
use tepui_std_ext::text::format_count;
use tepui_views::queue::DemandReason;

use crate::monitor::object::{quote, shorten};
use crate::monitor::problem::Cause;

/// The names of all states of a demand.
pub(crate) const DEMAND_STATES: [&str; 4] = ["waiting", "claiming", "preempting", "offered"];
/// The remedy for a wait that ends by itself.
pub(super) const JUST_WAIT: &str = "Wait.";

pub(crate) fn get_state_name(state: &DemandState) -> &'static str {
    match state {
        DemandState::Waiting(_) => "waiting",
        DemandState::Claiming { .. } => "claiming",
        DemandState::Preempting { .. } => "preempting",
        DemandState::Offered => "offered",
    }
}

pub(super) fn to_reason_view(reason: &WaitReason) -> DemandReason {
    match reason {
        WaitReason::Offers => DemandReason::Offers,
        WaitReason::Behind(_) => DemandReason::Behind,
        WaitReason::ClaimsPaused { .. } => DemandReason::ClaimsPaused,
        WaitReason::QuotaLimit => DemandReason::QuotaLimit,
        WaitReason::OtherGuarantees => DemandReason::OtherGuarantees,
        WaitReason::LongRunningTasks => DemandReason::LongRunningTasks,
        WaitReason::NeverFits => DemandReason::NeverFits,
        WaitReason::Declined => DemandReason::Declined,
    }
}

/// Returns why a demand waits.
pub(in crate::monitor) fn explain(registry: &Registry, entry: &QueueEntry, now_ms: u64) -> Cause {
    match &entry.state {
        DemandState::Waiting(reason) => explain_wait(entry, reason, now_ms),
        DemandState::Claiming { agents, start_by_wall_ms } => {
            let claim =
                format!("it claims {}, where running tasks must end first", name_agents(registry, agents));
            let command = match agents.first() {
                Some(agent) => format!("tepui tasks --agent {}", quote(agent.as_str())),
                None => "tepui tasks".to_owned(),
            };

            match start_by_wall_ms {
                Some(start_ms) => {
                    let why = format!("{claim}. At the latest, it starts {}", format_time(*start_ms, now_ms));
                    Cause::new(&why, "Wait, or stop those tasks.", &command)
                }
                None => {
                    let why = format!("{claim}. Some have no time limit, so its start is unknown");
                    Cause::new(&why, "Wait, or stop those tasks. Give batch jobs a timeout.", &command)
                }
            }
        }
        DemandState::Preempting { agents, victims, cause } => {
            let purpose = match cause {
                preemption::Cause::Guarantee => ", because its role is below its guarantee",
                preemption::Cause::Replacement => ", because it replaces lost work",
                preemption::Cause::Priority => ", because it has a higher priority",
                preemption::Cause::Unknown => "",
            };
            let why = format!(
                "it preempts {} on {}{purpose}. It starts after their grace period",
                format_count(victims, "task"),
                name_agents(registry, agents)
            );
            Cause::new(&why, JUST_WAIT, "tepui queue")
        }
        DemandState::Offered => Cause::new("its framework has offers for it", JUST_WAIT, "tepui queue"),
    }
}

fn explain_wait(entry: &QueueEntry, reason: &WaitReason, now_ms: u64) -> Cause {
    match reason {
        WaitReason::Offers => Cause::new("it takes resources as they become free", JUST_WAIT, "tepui queue"),
        WaitReason::Behind(_) => explain_behind("other work"),
        WaitReason::ClaimsPaused { until_wall_ms } => {
            let why = format!(
                "not enough is free, and claims are paused so that the cluster stays busy. They resume {}",
                format_time(*until_wall_ms, now_ms)
            );
            Cause::new(&why, "Give batch jobs a timeout, or add agents.", "tepui queue")
        }
        WaitReason::QuotaLimit => {
            let remedy = "Raise the limit, request less, or stop other work of the role.";
            let cause = Cause::new("its role's quota limit does not allow it", remedy, "tepui quota");
            Cause { quota_role: entry.role.split('/').next().map(str::to_owned), ..cause }
        }
        WaitReason::OtherGuarantees => Cause::new(
            "what is free is held back for the guarantees of other roles",
            "Lower those guarantees, or add agents.",
            "tepui quota",
        ),
        WaitReason::LongRunningTasks => Cause::new(
            "it fits only in place of services or other tasks that are not known to end",
            "Stop or shrink other work, request less, or add agents.",
            "tepui tasks",
        ),
        WaitReason::NeverFits => Cause::new(
            "the connected agents that it may use are too small or too few, even when idle",
            "Request less, relax any constraints, or add agents.",
            "tepui agents",
        ),
        WaitReason::Declined => Cause::new(
            "its framework did not use the last offers for it",
            "Check the framework's log, and that its demand states all that decides placement.",
            &format!("tepui explain {}", quote(entry.key.framework.as_str())),
        ),
    }
}

/// Returns the cause of a demand that waits for the claim of `holder`.
pub(super) fn explain_behind(holder: &str) -> Cause {
    let why = format!("it is behind {holder}, whose claim on agents comes first");
    Cause::new(&why, JUST_WAIT, "tepui queue")
}

/// Advises a timeout if `job` could have one and has none. Its demand must be behind a claim with a latest start.
pub(in crate::monitor) fn advise_timeout(cause: Cause, entry: &QueueEntry, job: &JobSummary) -> Cause {
    if job.kind != "batch" || entry.time_limit_ms.is_some() || cause.remedy != JUST_WAIT {
        return cause;
    }

    Cause {
        remedy: "Wait, or give it a timeout so that it can run before that claim starts.".into(),
        ..cause
    }
}

/// Combines what a comparison with the agents has `found` with what the queue does about it.
pub(in crate::monitor) fn refine_cause(
    registry: &Registry,
    found: Option<Cause>,
    entry: Option<&QueueEntry>,
    now_ms: u64,
) -> Option<Cause> {
    let Some(entry) = entry else { return found };
    let queued = || explain(registry, entry, now_ms);

    match (&entry.state, found) {
        // The queue sees no obstacle.
        (DemandState::Waiting(WaitReason::Offers) | DemandState::Offered, found) => found,
        (_, None) => Some(queued()),
        // The comparison has the amounts.
        (_, Some(found)) if found.quota_role.is_some() => Some(found),
        (DemandState::Waiting(WaitReason::NeverFits), Some(found)) => Some(found),
        (DemandState::Waiting(WaitReason::OtherGuarantees | WaitReason::QuotaLimit), Some(_)) => {
            Some(queued())
        }
        (_, Some(found)) => {
            let queued = queued();
            Some(Cause { why: format!("{} {}", found.why, queued.why), ..queued })
        }
    }
}

fn name_agents(registry: &Registry, agents: &[AgentId]) -> String {
    let Some(first) = agents.first() else { return "agents".to_owned() };
    let info = registry.agents.get(first).and_then(|agent| agent.info.as_ref());
    let hostname = shorten(info.map_or(first.as_str(), |info| info.hostname()));

    match agents.len() - 1 {
        0 => format!("agent {hostname}"),
        others => format!("agent {hostname} and {}", format_count(others, "other")),
    }
}

fn format_time(wall_ms: u64, now_ms: u64) -> String {
    match wall_ms.saturating_sub(now_ms) {
        0..1000 => "now".to_owned(),
        // The style would count these in milliseconds.
        1000..2000 => "in about 1 s".to_owned(),
        left_ms => format!("in about {}", DurationStyle::Approximate.format_ms(left_ms)),
    }
}
