//! `after` for services: a service waits for other jobs before it starts. It is never stopped because of them.
//!
//! Services leave a draining agent in the reverse order, because a dependent may need its dependency to get the budget.

use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_status::JobState;
use tepui_proto::dns::{DOMAIN_VARIABLE, service_name};

use super::is_pinned;
use crate::context::JobName;
use crate::job::{Job, WaitingReason};
use crate::scheduler::JobScheduler;
use crate::storage::records::RecordId;

const MAX_LISTED_DEPENDENTS: usize = 20;

/// Whether a service may start. Only `Closed` is stored: otherwise, a service that has run is past the gate.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum StartGate {
    /// Closed unless the service has run.
    #[default]
    Initial,
    /// The service was stopped, and starts again.
    Closed,
    Open,
}

impl Job {
    pub(crate) fn set_gate(&mut self, gate: StartGate) {
        self.service.gate = gate;
        self.unsaved.insert(RecordId::Gate);
    }

    /// Opens a gate that has nothing to wait for, or that a driver of an earlier release has ignored.
    pub(super) fn open_obsolete_gate(&mut self) {
        let is_running = || self.tasks.values().any(|task| task.record.stop.is_none());
        if self.service.gate == StartGate::Closed && (self.spec().after.is_empty() || is_running()) {
            self.set_gate(StartGate::Open);
        }
    }

    pub(crate) fn awaits_dependencies(&self) -> bool {
        let is_closed = match self.service.gate {
            StartGate::Initial => !self.has_run(),
            StartGate::Closed => true,
            StartGate::Open => false,
        };
        is_closed && self.is_service() && !self.record.stopped && !self.spec().after.is_empty()
    }

    pub(crate) fn has_run(&self) -> bool {
        !self.pins.is_empty() || !self.tasks.is_empty() || self.record.stable_version.is_some()
    }

    /// Returns the job's result for a dependent that began at this time. A service succeeds when all its instances are
    /// healthy.
    pub(crate) fn result_for_dependent(&self, started_at_ms: u64) -> JobState {
        if !self.is_service() || self.record.stopped {
            return self.result_for(started_at_ms);
        }

        let ready = self.tasks.values().filter(|task| task.confirmed && task.is_serving());
        let ready: BTreeSet<u32> = ready.map(|task| task.record.index).collect();
        let desired = self.desired_indexes();
        if !desired.is_empty() && desired.is_subset(&ready) { JobState::Succeeded } else { JobState::Pending }
    }

    /// Returns what a dependent waits for while the result is pending.
    pub(crate) fn describe_wait(&self) -> String {
        let goal = if self.is_service() { "be ready" } else { "succeed" };
        format!("waiting for job '{}' to {goal}", self.name)
    }
}

impl JobScheduler {
    /// Returns the first active jobs that start after a job, or that use its DNS name.
    pub(crate) fn list_dependents(&self, job: &Job) -> Vec<String> {
        let name: &str = &job.name;
        let hosts =
            if job.is_service() { spell_service_name(&self.context.config.role, name) } else { Vec::new() };

        let dependents =
            self.jobs.values().filter(|other| other.name != job.name && other.may_launch()).filter(|other| {
                let spec = other.spec();
                spec.after.iter().any(|after| after == name) || hosts.iter().any(|host| spec.uses_host(host))
            });
        dependents.take(MAX_LISTED_DEPENDENTS).map(|other| other.name.to_string()).collect()
    }

    /// Notes which dependents a pinned service waits for on draining agents. Returns whether that has changed.
    pub(crate) fn update_drain_dependents(&mut self, name: &JobName) -> bool {
        let found = self.find_drain_dependents(name);
        for dependent in found.values() {
            self.dependents.entry(dependent.clone()).or_default().insert(name.clone());
        }

        let Some(job) = self.jobs.get_mut(name) else { return false };
        let has_changed = job.service.drain_dependents != found;
        job.service.drain_dependents = found;
        has_changed
    }

    fn find_drain_dependents(&self, name: &JobName) -> BTreeMap<String, JobName> {
        let mut found = BTreeMap::new();
        let Some(job) = self.jobs.get(name).filter(|job| is_pinned(job.spec())) else { return found };
        let agents = job.tasks.values().map(|task| &task.record.agent);
        for agent in agents.filter(|agent| self.context.is_draining(agent)) {
            let instances = self.context.instances.range((agent.clone(), JobName::default(), 0)..);
            let dependent = instances.take_while(|(other, ..)| other == agent).find(|(_, other, launch)| {
                let task = &self.jobs[other].tasks[launch];
                let may_stay = task.record.stop.is_none() || task.is_stop_revocable;
                // A rollback can restore an `after` that closes a cycle, whose jobs must not wait for each other.
                may_stay && self.starts_after(other, name) && !self.starts_after(name, other)
            });
            if let Some((_, dependent, _)) = dependent {
                found.insert(agent.clone(), dependent.clone());
            }
        }
        found
    }

    /// Returns whether a job names another in `after`, directly or not.
    fn starts_after(&self, name: &str, dependency: &str) -> bool {
        let mut reached: BTreeSet<&str> = BTreeSet::new();
        let mut pending = vec![name];
        while let Some(name) = pending.pop() {
            for other in self.spec(name).into_iter().flat_map(|spec| &spec.after) {
                if reached.insert(other) {
                    pending.push(other);
                }
            }
        }
        reached.contains(dependency)
    }

    /// Lets a service start if its dependencies allow it. One that has failed may be run again, so the service waits.
    pub(crate) fn check_service_dependencies(&mut self, name: &JobName) {
        let Some(job) = self.jobs.get(name).filter(|job| job.awaits_dependencies()) else { return };

        let mut awaited = None;
        for dependency in &job.spec().after {
            let other = self.jobs.get(dependency.as_str());
            let reason = match other.map(|other| (other, other.result_for_dependent(u64::MAX))) {
                Some((_, JobState::Succeeded)) => continue,
                Some((other, JobState::Pending)) => other.describe_wait(),
                Some((_, JobState::Failed)) => format!("job '{dependency}' has failed; run it again"),
                Some(_) => format!("job '{dependency}' is stopped; run it again"),
                None => format!("job '{dependency}' no longer exists; run it, or remove it from `after`"),
            };
            self.dependents.entry(dependency.as_str().into()).or_default().insert(name.clone());
            awaited.get_or_insert(reason);
        }

        let Some(job) = self.jobs.get_mut(name) else { return };
        if awaited.is_some() {
            job.blocked_reason = awaited.map(WaitingReason::other);
        } else {
            job.set_gate(StartGate::Open);
            self.changed.insert(name.clone());
        }
    }
}

/// Returns the ways in which a job of the same role can write the DNS name of a service.
fn spell_service_name(role: &str, name: &str) -> Vec<String> {
    vec![
        service_name(role, name),
        format!("{name}.${DOMAIN_VARIABLE}"),
        format!("{name}.${{{DOMAIN_VARIABLE}}}"),
    ]
}
