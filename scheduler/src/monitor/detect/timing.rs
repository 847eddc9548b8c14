//! Problems of time: wrong clocks, and Raft timers that are too short for the network.

use std::time::Duration;

use tepui_proto::observation::Cause as FaultCause;
use tepui_raft_store::{Election, ElectionKind, Health, Status, Timing};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::ids::AgentId;
use tepui_std_ext::clock::MAX_SKEW_MS;
use tepui_std_ext::duration::DurationStyle;

use crate::monitor::fault::{self, DOCTOR_COMMAND, HostFault};
use crate::monitor::object::Subject;
use crate::monitor::problem::{self, Cause, Problem};

/// Elections are frequent if this many within the window were due to missing heartbeats that no fault explains.
const FREQUENT_ELECTIONS: usize = 4;
const ELECTION_WINDOW: Duration = Duration::from_mins(10);
/// They are over once none has followed for as long as they took, within these bounds.
const MIN_QUIET_TIME: Duration = Duration::from_secs(30);
const MAX_QUIET_TIME: Duration = Duration::from_secs(100);

/// Reports the hosts whose clocks are ahead by these numbers of milliseconds.
pub(in crate::monitor) fn check_clocks(
    registry: &Registry,
    status: &Status,
    masters: &[(u64, i64)],
    agents: &[(AgentId, i64)],
) -> Vec<Problem> {
    let describe = if is_step_pending(masters, status.members.len()) { describe_step } else { describe_skew };
    let cause = Some(FaultCause::Clock);
    let masters = masters.iter().filter_map(|(node_id, skew_ms)| {
        let fault = HostFault::at_address(&status.members.get(node_id)?.0.api_addr, cause);
        Some(describe(Subject::master(*node_id), fault, *skew_ms))
    });
    let agents = agents.iter().filter_map(|(id, skew_ms)| {
        let fault = HostFault::on_agent(registry, id.as_str(), cause);
        Some(describe(Subject::agent(registry.agents.get(id)?), fault, *skew_ms))
    });
    masters.chain(agents).collect()
}

/// Returns whether most of several masters have the same skew, so that the agreed time is about to follow them.
fn is_step_pending(masters: &[(u64, i64)], members: usize) -> bool {
    masters.iter().any(|(_, skew_ms)| {
        let alike = masters.iter().filter(|(_, other_ms)| other_ms.abs_diff(*skew_ms) <= MAX_SKEW_MS).count();
        alike > 1 && 2 * alike > members
    })
}

fn describe_step(subject: Subject, fault: HostFault, skew_ms: i64) -> Problem {
    let why = format!(
        "the clock of {} is {} {} the agreed time. Most masters' clocks have stepped, and it follows them after 15 s",
        fault.host,
        DurationStyle::Approximate.format_ms(skew_ms.unsigned_abs()),
        if skew_ms > 0 { "ahead of" } else { "behind" }
    );
    let remedy = "if the masters' clocks are right, wait. Otherwise synchronize them, such as with NTP";
    let cause = Cause::reported(&why, remedy, DOCTOR_COMMAND);
    Problem::new(problem::CLOCK_SKEW, subject, "differs from the agreed time", cause).caused_by(fault)
}

fn describe_skew(subject: Subject, fault: HostFault, skew_ms: i64) -> Problem {
    let why = format!(
        "the clock of {} is {} {} those of the other hosts",
        fault.host,
        DurationStyle::Approximate.format_ms(skew_ms.unsigned_abs()),
        if skew_ms > 0 { "ahead of" } else { "behind" }
    );
    Problem::new(problem::CLOCK_SKEW, subject, "has a wrong clock", fault::advise(&why, FaultCause::Clock))
        .caused_by(fault)
}

pub(in crate::monitor) fn check_timers(status: &Status, health: &Health) -> Vec<Problem> {
    let limit = health.timing.max_round_trip();
    let distant = health.members.iter().filter_map(|(node_id, member)| {
        let round_trip = member.round_trip.filter(|round_trip| member.responds && *round_trip > limit)?;
        let address = &status.members.get(node_id)?.0.api_addr;

        let why = format!(
            "its link to master {} has a round trip of {} ms, and the timers allow {} ms",
            status.node_id,
            round_trip.as_millis(),
            limit.as_millis()
        );
        let cause = Cause::reported(&why, &advise_timers(health), DOCTOR_COMMAND);
        let predicate = format!("({address}) is too distant for the Raft timers");
        let problem = Problem::new(problem::MASTER_DISTANT, Subject::master(*node_id), &predicate, cause);
        Some(problem.caused_by(HostFault::at_address(address, Some(FaultCause::Link))))
    });
    distant.chain(check_elections(health)).collect()
}

fn check_elections(health: &Health) -> Option<Problem> {
    let timeouts = health.elections.iter().rev().filter(|election| election.kind == ElectionKind::Timeout);
    let counted = Election::DIAGNOSIS_TIME..ELECTION_WINDOW;
    let ages: Vec<_> = timeouts.map(|election| election.age).filter(|age| counted.contains(age)).collect();

    let span = ages.get(FREQUENT_ELECTIONS - 1)?.saturating_sub(ages[0]);
    let quiet_time = span.clamp(MIN_QUIET_TIME, MAX_QUIET_TIME);
    if ages[0] > quiet_time {
        return None;
    }

    let why = format!(
        "{} elections in {} followed heartbeats that were more than {} ms apart. This ends after {} s without one",
        ages.len(),
        DurationStyle::Approximate.format_ms(ages.last()?.as_millis() as u64),
        health.timing.election_min_ms,
        quiet_time.as_secs()
    );
    let remedy = format!("check the masters' links, disks and CPU load, or {}", advise_timers(health));
    let cause = Cause::reported(&why, &remedy, DOCTOR_COMMAND);
    Some(Problem::new(problem::FREQUENT_ELECTIONS, Subject::cluster(), "changes its leader often", cause))
}

/// Names timers that are longer than the current ones, and that suit the most distant member.
fn advise_timers(health: &Health) -> String {
    let wan = Timing::WAN;
    let longest = health.members.values().filter_map(|member| member.round_trip).max().unwrap_or_default();
    if health.timing.election_min_ms < wan.election_min_ms && longest <= wan.max_round_trip() {
        return "restart the masters one at a time with `--raft-profile wan`".to_owned();
    }

    let factor_for_distance = (longest.as_millis() / wan.max_round_trip().as_millis()) as u64;
    let factor = 1 + factor_for_distance.max(health.timing.election_min_ms / wan.election_min_ms);
    format!(
        "restart the masters one at a time with `--raft-profile wan --raft-heartbeat {}ms --raft-election-min {}ms \
         --raft-election-max {}ms`",
        wan.heartbeat_ms * factor,
        wan.election_min_ms * factor,
        wan.election_max_ms * factor
    )
}

#[cfg(test)]
mod tests {
    use super::is_step_pending;

    #[test]
    fn a_step_is_pending_only_if_most_masters_have_the_same_skew() {
        assert!(is_step_pending(&[(1, -60_000), (2, -60_100)], 3));
        assert!(!is_step_pending(&[(1, -60_000), (2, -60_100)], 5));
        assert!(!is_step_pending(&[(1, -60_000), (2, 60_000)], 3));
        assert!(!is_step_pending(&[(1, -60_000)], 1));
    }
}
