//! Derives timeline events by comparing two states. A state that lasts less than one analysis interval may be missed.

use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_status::JobState;
use tepui_proto::resources::Millis;
use tepui_proto::tepui::operator::DriverState;
use tepui_raft_store::Status;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::master::view::changed_agents;
use tepui_scheduler_core::registry::{AgentRecord, DriverRecord};
use tepui_std_ext::duration::DurationStyle;

use super::detect::is_failure;
use super::history::Event;
use super::jobs::{JobLists, with_drivers};
use super::masters::Election;
use super::object::{Right, Subject, agent_ref, find_driver};
use super::problem::Severity::{Info, Warning};

pub(super) const LEADER_ELECTED: &str = "leader_elected";

pub(super) fn describe_election(election: &Election) -> Event {
    let failover = election
        .duration_ms
        .map(|ms| format!(" after a failover of {}", DurationStyle::Approximate.format_ms(ms)));
    let predicate = format!("became the leader{}", failover.unwrap_or_default());

    let severity = if election.epoch > 1 { Warning } else { Info };
    let mut event = Event::about(LEADER_ELECTED, severity, Subject::master(election.node_id), &predicate);
    event.duration_ms = election.duration_ms;
    event.at(election.at_ms)
}

pub(super) fn compare_members(before: &Status, after: &Status, events: &mut Vec<Event>) {
    if before.members.is_empty() {
        return;
    }

    let changes =
        [(after, before, "master_added", "joined"), (before, after, "master_removed", "was removed")];
    for (with, without, kind, predicate) in changes {
        let ids = with.members.keys().filter(|id| !without.members.contains_key(id));
        events.extend(ids.map(|id| Event::about(kind, Info, Subject::master(*id), predicate)));
    }
}

pub(super) fn compare_registries(before: &Registry, after: &Registry, events: &mut Vec<Event>) {
    for id in changed_agents(before, after) {
        match (before.agents.get(id), after.agents.get(id)) {
            (Some(old), Some(new)) => events.extend(compare_agent(old, new)),
            (None, Some(new)) => {
                events.push(
                    Event::about("agent_added", Info, Subject::agent(new), "registered")
                        .at(new.registered_wall_ms),
                );
            }
            (Some(old), None) => {
                let predicate = if after.is_gone(id) { "was marked gone" } else { "was removed" };
                events.push(Event::about("agent_removed", Info, Subject::agent(old), predicate));
            }
            (None, None) => {}
        }
    }

    compare_frameworks(before, after, events);

    if !before.drivers.ptr_eq(&after.drivers) {
        for new in after.drivers.values() {
            compare_driver(after, before.driver(new.name()).map(AsRef::as_ref), new, events);
        }
    }

    if before.quotas != after.quotas {
        let roles: BTreeSet<_> = before.quotas.keys().chain(after.quotas.keys()).collect();
        for role in roles.into_iter().filter(|role| before.quotas.get(*role) != after.quotas.get(*role)) {
            let predicate = after.quotas.get(role).map_or("no longer has a quota".to_owned(), |quota| {
                let [limits, guarantees] = [&quota.limits, &quota.guarantees].map(format_quota);
                format!("has a new quota: limits {limits}, guarantees {guarantees}")
            });
            events.push(Event::about("quota_changed", Info, Subject::role(role, Right::Quotas), &predicate));
        }
    }

    for (role, weight) in
        after.weights.iter().filter(|(role, weight)| before.weights.get(*role) != Some(weight))
    {
        events.push(Event::about(
            "weight_changed",
            Info,
            Subject::role(role, Right::Roles),
            &format!("has weight {weight}"),
        ));
    }
}

fn format_quota(amounts: &BTreeMap<String, u64>) -> String {
    let parts: Vec<_> =
        amounts.iter().map(|(name, amount)| format!("{name}:{}", Millis(amount.cast_signed()))).collect();
    if parts.is_empty() { "none".to_owned() } else { parts.join(";") }
}

/// The loss and the return of an agent are recorded as problems.
fn compare_agent(old: &AgentRecord, new: &AgentRecord) -> Option<Event> {
    let describe = |agent: &AgentRecord| match &agent.drain {
        Some(drain) if drain.drained => ("agent_drained", "is drained"),
        Some(_) => ("agent_draining", "began to drain"),
        None if agent.deactivated => ("agent_deactivated", "was deactivated"),
        None => ("agent_reactivated", "was reactivated"),
    };
    let (kind, predicate) = describe(new);
    (describe(old).0 != kind).then(|| Event::about(kind, Info, Subject::agent(new), predicate))
}

fn compare_frameworks(before: &Registry, after: &Registry, events: &mut Vec<Event>) {
    for record in after.frameworks.values().chain(&after.completed_frameworks) {
        let id = record.id();
        let was_live = before.frameworks.contains_key(&id);
        let is_live = record.unregistered_wall_ms == 0;
        if (was_live && is_live)
            || record.internal
            || find_driver(after, &id).is_some()
            || before.completed_framework(&id).is_some()
        {
            continue;
        }

        let subject = Subject::framework(after, record);
        if !was_live {
            events.push(
                Event::about("framework_added", Info, subject.clone(), "subscribed")
                    .at(record.registered_wall_ms),
            );
        }
        if !is_live {
            let predicate = format!("was removed: {}", record.removal_reason);
            events.push(
                Event::about("framework_removed", Info, subject, &predicate).at(record.unregistered_wall_ms),
            );
        }
    }
}

fn compare_driver(
    registry: &Registry,
    old: Option<&DriverRecord>,
    new: &DriverRecord,
    events: &mut Vec<Event>,
) {
    if old.is_some_and(|old| std::ptr::eq(old, new)) {
        return;
    }

    let subject = Subject::driver(registry, new);
    if old.is_none_or(|old| old.submitted_wall_ms != new.submitted_wall_ms) {
        events.push(
            Event::about("driver_submitted", Info, subject.clone(), "was submitted")
                .at(new.submitted_wall_ms),
        );
    }

    for attempt in &new.attempts {
        let generation = attempt.generation();
        let known = old.and_then(|old| old.attempts.iter().rfind(|known| known.generation() == generation));
        if known.is_none() {
            let agent = attempt.agent_id.as_ref().and_then(|id| registry.agents.get(id.value()));
            let mut subject = subject.clone();
            subject.related.extend(agent.map(|agent| agent_ref(agent)));
            let host = subject.related.first().map_or("a removed agent", |agent| &agent.name);
            let predicate = format!("started generation {generation} on {host}");
            events
                .push(Event::about("driver_started", Info, subject, &predicate).at(attempt.started_at_ms()));
        }

        if attempt.ended_at_ms.is_some() && known.is_none_or(|known| known.ended_at_ms.is_none()) {
            let severity = if is_failure(attempt) { Warning } else { Info };
            let predicate = format!("ended generation {generation}: {}", attempt.message());
            events.push(
                Event::about("driver_ended", severity, subject.clone(), &predicate).at(attempt.ended_at_ms()),
            );
        }
    }

    if new.state() == DriverState::DriverKilled && old.is_none_or(|old| old.state != new.state) {
        events.push(Event::about("driver_killed", Info, subject, "was killed"));
    }
}

pub(super) fn describe_time_step(step_ms: i64) -> Event {
    let message = format!(
        "The agreed time stepped {} by {}. After a step of over 30 s, job drivers exit with status 1 and restart, \
         and their tasks keep running",
        if step_ms > 0 { "forward" } else { "back" },
        DurationStyle::Approximate.format_ms(step_ms.unsigned_abs())
    );
    Event::new("time_stepped", Warning, Subject::cluster(), &message)
}

/// A list that `before` lacks is new to this leader, and says nothing about what has changed.
pub(super) fn compare_jobs(
    registry: &Registry,
    before: &JobLists,
    after: &JobLists,
    events: &mut Vec<Event>,
) {
    let elected_ms = registry.leader.as_ref().map_or(0, |leader| leader.elected_wall_ms);
    for (driver, list) in with_drivers(registry, after) {
        let known = before.get(driver.name()).filter(|known| known.error.is_none() || !known.jobs.is_empty());
        if known.is_none() && driver.submitted_wall_ms < elected_ms {
            continue;
        }

        for job in list.jobs.iter() {
            let old = known.and_then(|known| known.find(&job.name));
            let version = job.version;
            let mut add = |kind, severity, predicate: &str| {
                events.push(Event::about(
                    kind,
                    severity,
                    Subject::job(registry, driver, &job.name),
                    predicate,
                ));
            };

            match old {
                None => add("job_submitted", Info, "was submitted"),
                Some(old) if old.version < version => {
                    add("job_updated", Info, &format!("was updated to version {version}"))
                }
                Some(old) if old.version > version => {
                    add("job_rolled_back", Warning, &format!("was rolled back to version {version}"));
                }
                Some(old) if old.counts.desired != job.counts.desired && job.kind == "service" => {
                    add(
                        "job_scaled",
                        Info,
                        &format!("was scaled from {} to {}", old.counts.desired, job.counts.desired),
                    );
                }
                Some(_) => {}
            }

            match job.state {
                state if old.is_some_and(|old| old.state == state) => {}
                JobState::Failed => add("job_failed", Warning, "failed"),
                JobState::Succeeded => add("job_succeeded", Info, "succeeded"),
                JobState::Stopped => add("job_stopped", Info, "was stopped"),
                _ => {}
            }
        }
    }
}
