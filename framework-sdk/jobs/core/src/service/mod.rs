//! Services: one task for each index, with restarts, rolling updates, rollbacks and moves off draining agents.
//!
//! ```text
//! observe ──► index states ──► plan ──► tasks to start and stop
//!               └─► vacancies ─►├─────► rollout: complete or fail an update or a restart
//!                               └─────► explain: why a task is held
//! ```
//!
//! Each step is derived from the tasks' versions and health, so a successor of the driver resumes where it left off.

mod dependencies;
mod explain;
mod index;
mod observe;
mod plan;
mod rollout;
mod stored;
mod vacancies;

use std::collections::BTreeMap;

use tepui_jobs_status::WaitingCause;

pub(crate) use self::dependencies::StartGate;
pub(crate) use self::explain::predict_hold;
use self::explain::{Explainer, Holds};
use self::index::IndexState;
use self::observe::{Observation, Observer, derive_policy};
pub(crate) use self::plan::Placement;
use self::plan::{Step, plan_step};
use self::rollout::{Failure, Progress, Rollout, measure_progress};
pub(crate) use self::vacancies::Vacancies;
use crate::command::Rejection;
use crate::context::{Context, Deadlines, JobName};
use crate::job::{Job, WaitingReason};
use crate::spec::JobSpec;
use crate::storage::job::StoredJob;
use crate::storage::records::{StopCause, TaskRecord};
use crate::tasks::TaskEnd;

/// The state of a service beyond its job record. A successor does without most of it.
#[derive(Default)]
pub(crate) struct ServiceState {
    /// Indexes that need a task now.
    pub(crate) wanted: Vec<u32>,
    pub(crate) vacancies: Vacancies,
    pub(crate) gate: StartGate,
    /// For each draining agent, a service that starts after this one and has yet to leave it.
    drain_dependents: BTreeMap<String, JobName>,
    pub(crate) rollout: Rollout,
    pub(crate) holds: Holds,
    pub(crate) check_pins_at_ms: u64,
}

/// Returns whether instances are bound to their agents.
pub(crate) fn is_pinned(spec: &JobSpec) -> bool {
    spec.per_agent || !spec.task.persistent_volumes.is_empty()
}

impl ServiceState {
    pub(crate) fn switch_version(&mut self, job: &mut StoredJob, now_ms: u64, version: u64) {
        self.rollout.switch_version(job, now_ms, version);
        if job.is_service() {
            self.begin_rollout(job);
        }
    }

    pub(crate) fn fail_rollout(&mut self, job: &mut StoredJob, now_ms: u64, reason: &str) {
        if self.rollout.fail(job, now_ms, reason) {
            self.begin_rollout(job);
        }
    }

    fn begin_rollout(&mut self, job: &mut StoredJob) {
        self.wanted.clear();
        self.check_pins_at_ms = 0;
        self.vacancies.begin_rollout(job);
    }

    /// Has every task that exists now replaced.
    pub(crate) fn begin_restart(&mut self, job: &mut StoredJob, context: &Context) -> Result<(), Rejection> {
        if job.is_halted() {
            return Err(Rejection::Conflict(format!(
                "version {} of job '{}' has failed; run its file to try it again, or roll it back",
                job.record.version, job.name
            )));
        }

        job.set_restart(Some(context.record.last_launch));
        job.renews_offers = true;
        self.rollout.reset(context.now_ms);
        self.check_pins_at_ms = 0;
        self.vacancies.begin_rollout(job);
        job.log(context.now_ms, "restarting");
        Ok(())
    }

    pub(crate) fn on_end(&mut self, job: &mut StoredJob, now_ms: u64, task: &TaskRecord, outcome: TaskEnd) {
        job.renews_offers = true;
        self.check_pins_at_ms = 0;
        if self.vacancies.on_end(job, now_ms, task, outcome) {
            self.rollout.count_failure(job, task);
        }
    }
}

impl Job {
    /// Returns how many tasks can start now.
    pub(crate) fn advance_service(&mut self, context: &mut Context, deadlines: &mut Deadlines) -> u32 {
        self.give_up_replaced(context);
        self.placement.needs_offers |= self.transfers.advance(&mut self.stored, context, deadlines);
        self.placement.volume_search.advance(&self.stored, context, deadlines);
        self.check_pins(context, deadlines);
        self.service.gate.open_if_obsolete(&mut self.stored);

        let restored = self.service.vacancies.restored().clone();
        let (mut step, progress) = self.plan_service(context, deadlines);
        self.record_failed_check();
        if context.subscribed_at_ms.is_some() && self.check_progress(context, progress, deadlines) {
            step = self.plan_service(context, deadlines).0;
        }

        // Another version may fit offers that were declined.
        self.stored.renews_offers |= *self.service.vacancies.restored() != restored;

        for launch in step.stop {
            self.stored.stop_task(context, launch, StopCause::Unwanted);
        }
        for launch in step.budgeted {
            self.stored.tasks.entry(launch).and_modify(|task| task.is_stop_revocable = true);
        }
        if self.service.gate.holds(&self.stored) {
            step.start.clear();
        }

        if let Some(index) = step.start.iter().find(|index| self.transfers.holds(**index)) {
            let text = format!("the volumes of instance {index} are being copied");
            self.blocked_reason = Some(WaitingReason::other(text));
        }
        step.start.retain(|index| !self.transfers.holds(*index));

        let search = &self.placement.volume_search;
        if let Some(text) =
            step.start.iter().find_map(|index| search.explain_away_agent(&self.stored, *index))
        {
            self.blocked_reason = Some(WaitingReason::other(text));
            step.start.retain(|index| !search.may_adopt(&self.stored, *index));
        }

        let missing = step.start.len();
        step.start.retain(|index| {
            self.service.vacancies.backoff_end_ms(*index).is_none_or(|end_ms| deadlines.is_due(end_ms))
        });
        if step.start.len() < missing {
            let text = format!("backing off before a restart: {}", self.stored.last_failure());
            self.blocked_reason = Some(WaitingReason::new(WaitingCause::Backoff, text));
        }

        self.service.wanted = step.start;
        self.service.wanted.len() as u32
    }

    /// Puts the report of a new instance that does not pass its checks before the reason why a rollout waits.
    fn record_failed_check(&mut self) {
        let job = &self.stored;
        if job.record.stable_version == Some(job.record.version) && job.restart_through.is_none() {
            return;
        }

        let failing = job.tasks.values().find(|task| {
            let record = &task.record;
            let is_unhealthy = record.running_at_ms.is_some() && record.healthy_at_ms.is_none();
            let has_report = !task.message.is_empty() && !task.is_unheard();
            is_unhealthy && has_report && record.stop.is_none() && job.is_current(record)
        });
        let Some(task) = failing else { return };

        let report = format!("instance {} on {}: {}", task.record.index, task.record.host, task.message);
        self.blocked_reason = Some(match self.blocked_reason.take() {
            Some(held) => WaitingReason::new(held.cause, format!("{report}; {}", held.text)),
            None => WaitingReason::other(report),
        });
    }

    /// Applies the availability rule to the tasks as they are, and records what it holds back.
    fn plan_service(&mut self, context: &mut Context, deadlines: &mut Deadlines) -> (Step, Progress) {
        let Self { stored: job, service, placement, transfers, .. } = self;
        let drain_dependents = &service.drain_dependents;
        let vacancies = &mut service.vacancies;
        let mut observation = loop {
            let mut observation = Observer { job, transfers, drain_dependents }.observe(context, deadlines);
            observation.stranded = vacancies.track(job, transfers, context, &observation, deadlines);
            observation.turns = vacancies.share_turns(job, &observation, deadlines);
            let Some(launch) = find_excess_stop(job, &observation) else { break observation };
            job.revoke_stop(launch);
        };

        let policy = derive_policy(job, &observation);
        let mut check =
            |launch| placement.inquiries.ask(job, &placement.ports, vacancies, context, launch, deadlines);
        let mut step = plan_step(policy, &observation.indexes, &mut check);
        step.stop.append(&mut observation.surplus);

        let explainer = Explainer { job, drain_dependents, observation: &observation, policy, step: &step };
        (service.holds, self.blocked_reason) = explainer.explain(transfers);
        let progress = measure_progress(job, service, &observation, &step);
        (step, progress)
    }

    /// Completes or fails a rollout and a restart. Returns whether one has failed.
    fn check_progress(&mut self, context: &Context, progress: Progress, deadlines: &mut Deadlines) -> bool {
        let rollout = &mut self.service.rollout;
        if let Some(failure) = rollout.check_update(&mut self.stored, context, progress, deadlines) {
            let reason = self.explain_failure(context, failure);
            self.service.fail_rollout(&mut self.stored, context.now_ms, &reason);
        } else if let Some(failure) = rollout.check_restart(&mut self.stored, context, progress, deadlines) {
            let reason = self.explain_failure(context, failure);
            self.service.rollout.fail_restart(&mut self.stored, context.now_ms, &reason);
        } else {
            return false;
        }
        true
    }

    fn explain_failure(&self, context: &Context, failure: Failure) -> String {
        match failure {
            Failure::TasksFailed => self.stored.last_failure().to_owned(),
            Failure::Overdue => {
                let waiting = self.explain_demand(context).or_else(|| self.blocked_reason.clone());
                let waiting = waiting.map(|reason| format!(" ({})", reason.text)).unwrap_or_default();
                format!("an instance was not healthy within healthy_deadline{waiting}")
            }
        }
    }
}

/// Returns a stop that the budget no longer covers, and that can still be revoked. The shutdown delay thus also
/// covers a host that had failed just before the stop, but was not known to be silent yet.
fn find_excess_stop(job: &StoredJob, observation: &Observation) -> Option<u64> {
    let task = job.tasks.values().find(|task| {
        // Until its removal from the endpoints is committed, that commit would start the delay again.
        let is_revocable = task.is_stop_revocable && task.unlisted_at_ms.is_some();
        let is_healthy = task.confirmed && task.record.healthy_at_ms.is_some();
        is_revocable && is_healthy && observation.state_of(task.record.index) == IndexState::Stopping
    })?;

    let max_unavailable = derive_policy(job, observation).max_unavailable as usize;
    (observation.count_unavailable() > max_unavailable).then_some(task.record.launch)
}
