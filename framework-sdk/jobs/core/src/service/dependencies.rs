//! `after` for services: a service waits for other jobs before it starts. It is never stopped because of them.
//!
//! Services leave a draining agent in the reverse order, because a dependent may need its dependency to get the budget.

use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_status::JobState;
use tepui_proto::dns::{DOMAIN_VARIABLE, service_name};

use super::is_pinned;
use crate::context::JobName;
use crate::job::WaitingReason;
use crate::scheduler::JobScheduler;
use crate::storage::job::StoredJob;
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

impl StartGate {
    pub(crate) fn set(&mut self, job: &mut StoredJob, gate: StartGate) {
        *self = gate;
        job.unsaved.insert(RecordId::Gate);
    }

    /// Opens a gate that has nothing to wait for, or that a driver of an earlier release has ignored.
    pub(super) fn open_if_obsolete(&mut self, job: &mut StoredJob) {
        let is_running = || job.tasks.values().any(|task| task.record.stop.is_none());
        if *self == StartGate::Closed && (job.spec().after.is_empty() || is_running()) {
            self.set(job, StartGate::Open);
        }
    }

    /// Returns whether the job is a service that waits for its dependencies.
    pub(crate) fn holds(&self, job: &StoredJob) -> bool {
        let is_closed = match *self {
            StartGate::Initial => !job.has_run(),
            StartGate::Closed => true,
            StartGate::Open => false,
        };
        is_closed && job.is_service() && !job.record.stopped && !job.spec().after.is_empty()
    }
}

impl JobScheduler {
    /// Returns the first active jobs that start after a job, or that use its DNS name.
    pub(crate) fn list_dependents(&self, job: &StoredJob) -> Vec<String> {
        let name: &str = &job.name;
        let hosts =
            if job.is_service() { spell_service_name(&self.context.config.role, name) } else { Vec::new() };

        let all = self.jobs.values().map(|other| &other.stored);
        let dependents = all.filter(|other| other.name != job.name && other.may_launch()).filter(|other| {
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
        let Some(job) = self.jobs.get(name).filter(|job| is_pinned(job.stored.spec())) else { return found };
        let agents = job.stored.tasks.values().map(|task| &task.record.agent);
        for agent in agents.filter(|agent| self.context.is_draining(agent)) {
            let instances = self.context.instances.range((agent.clone(), JobName::default(), 0)..);
            let dependent = instances.take_while(|(other, ..)| other == agent).find(|(_, other, launch)| {
                let task = &self.jobs[other].stored.tasks[launch];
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
        let Some(job) = self.jobs.get(name).filter(|job| job.service.gate.holds(&job.stored)) else { return };

        let mut awaited = None;
        for dependency in &job.stored.spec().after {
            let other = self.jobs.get(dependency.as_str());
            let reason = match other.map(|other| (other, other.stored.result_for_dependent(u64::MAX))) {
                Some((_, JobState::Succeeded)) => continue,
                Some((other, JobState::Pending)) => other.stored.describe_wait(),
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
            job.service.gate.set(&mut job.stored, StartGate::Open);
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
