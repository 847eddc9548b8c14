//! Builds the summary, the status and the plan of a job.

use std::collections::BTreeSet;

use tepui_jobs_status::needs::JobNeeds;
use tepui_jobs_status::{Counts, Endpoint, JobState, JobStatus, JobSummary, Plan, RunStatus, TaskSummary};

use crate::context::Context;
use crate::exits::Exit;
use crate::job::{Job, WaitingReason};
use crate::placement::{STORE_FULL, may_stop_first};
use crate::spec::{JobKind, JobSpec};
use crate::storage::records::{RunRecord, StoredTask, TaskRecord};
use crate::storage::store::LAUNCH_LIMIT_PERCENT;
use crate::tasks::format_task_id;

const MAX_LISTED_ITEMS: usize = 1_000;

impl Job {
    pub(crate) fn summarize(&self, context: &Context) -> JobSummary {
        let run = self.active_runs().last().or(self.record.runs.last());
        let (state, counts) = match run {
            _ if self.is_service() => self.service_progress(),
            Some(run) => self.run_progress(run),
            None => (JobState::Scheduled, Counts::default()),
        };
        let state = match self.record.stopped {
            _ if run.is_some_and(RunRecord::is_active) => state,
            true if self.record.purge || !self.tasks.is_empty() => JobState::Stopping,
            true => JobState::Stopped,
            false if self.next_run_at_ms.is_some() => JobState::Scheduled,
            false => state,
        };

        let waiting_reason = self.explain_demand(context).map(|reason| match context.subscribed_at_ms {
            None => WaitingReason::other("the job driver is connecting to the masters"),
            _ if context.store.used_percent() >= LAUNCH_LIMIT_PERCENT => WaitingReason::other(STORE_FULL),
            _ => reason,
        });
        let waiting_reason = waiting_reason.or_else(|| self.blocked_reason.clone());
        let waiting_reason = self.explain_suspension(context.now_ms).or(waiting_reason);

        let exit = run.map(|run| self.exits.find_for_run(run)).unwrap_or_default();
        JobSummary {
            name: self.name.to_string(),
            kind: self.spec().kind.as_str().to_owned(),
            version: self.record.version,
            state,
            counts,
            waiting_cause: waiting_reason.as_ref().map(|reason| reason.cause),
            waiting_reason: waiting_reason.map(|reason| reason.text.into_owned()),
            next_run_at_ms: self.next_run_at_ms,
            demand: self.describe_demand(),
            blocked: self.list_blocked(context),
            needs: self.find_needs(state),
            needed_secrets: if self.may_launch() {
                self.list_secret_names(self.record.version)
            } else {
                Vec::new()
            },
            exit_code: exit.code,
            signal: exit.signal,
            expire_after_ms: self.spec().expire_after_ms,
            expires_at_ms: self.expiry.due_at_ms,
            results: self.summarize_results(context.now_ms),
        }
    }

    /// Returns whether the job may start a task without another command.
    pub(crate) fn may_launch(&self) -> bool {
        !self.record.stopped
            && (self.is_service() || self.spec().schedule.is_some() || self.active_runs().next().is_some())
    }

    /// Only a job that may have tasks needs names, but a driver must read every stored version of every job.
    fn find_needs(&self, state: JobState) -> JobNeeds {
        let is_over =
            matches!(state, JobState::Succeeded | JobState::Failed | JobState::Stopping | JobState::Stopped);
        let keys: BTreeSet<_> = self.specs.values().flat_map(|spec| spec.list_new_keys()).collect();
        JobNeeds {
            new_keys: keys.into_iter().map(str::to_owned).collect(),
            names: if is_over { None } else { self.spec().find_needs().names },
        }
    }

    fn service_progress(&self) -> (JobState, Counts) {
        let version = self.record.version;
        let desired = self.desired_indexes();
        let live = || self.tasks.values().filter(|task| task.record.stop.is_none());
        let occupied: BTreeSet<u32> = live().map(|task| task.record.index).collect();
        let updated = live().filter(|task| task.is_serving() && self.is_current(&task.record));
        let counts = Counts {
            desired: desired.len() as u32,
            waiting: desired.difference(&occupied).count().max(self.service.wanted.len()) as u32,
            active: self.tasks.len() as u32,
            healthy: live().filter(|task| task.is_serving()).count() as u32,
            updated: updated.map(|task| task.record.index).collect::<BTreeSet<_>>().len() as u32,
            ..Counts::default()
        };

        let is_unproven =
            !desired.is_empty() && self.record.stable_version.is_some_and(|stable| stable != version);
        let is_restarting = self.restart_through.is_some();
        let is_rolling_back = self.service.is_rolling_back && counts.updated < counts.desired;
        let state = if is_unproven
            || is_restarting
            || is_rolling_back
            || live().any(|task| task.record.version != version)
        {
            JobState::Updating
        } else if counts.updated < counts.desired || (self.spec().per_agent && desired.is_empty()) {
            JobState::Pending
        } else if !desired.is_empty()
            && self.record.stable_version.is_none()
            && (self.spec().task.health.is_none() || self.spec().per_agent)
        {
            // Only time shows that an unchecked command does not exit at once, or that all agents were offered.
            JobState::Pending
        } else {
            JobState::Running
        };
        (state, counts)
    }

    fn run_progress(&self, run: &RunRecord) -> (JobState, Counts) {
        let counts = match self.index_tables.get(&run.status.run) {
            Some(table) if run.is_active() => table.counts(),
            _ => return (run.status.state, run.status.counts),
        };

        let state = if run.canceled {
            JobState::Stopping
        } else if counts.active > 0 {
            JobState::Running
        } else {
            JobState::Pending
        };
        (state, counts)
    }

    pub(crate) fn summarize_task(&self, task: &TaskRecord, state: &str, message: &str) -> StoredTask {
        StoredTask {
            task_id: format_task_id(&self.name, task),
            index: task.index,
            attempt: u32::from(task.failures) + 1,
            version: task.version,
            agent_id: task.agent.clone(),
            host: task.host.clone(),
            state: state.to_owned(),
            message: message.to_owned(),
        }
    }

    pub(crate) fn describe(&self, context: &Context, index: Option<u32>) -> JobStatus {
        let is_selected = |other: u32| index.is_none_or(|index| index == other);
        let terminated = self.record.terminated.iter().filter(|task| is_selected(task.index));
        let terminated = terminated.map(|task| add_exit(task.clone(), self.exits.find_for_task(task)));
        let active = self.tasks.values().filter(|task| is_selected(task.record.index)).map(|task| {
            let state = match &task.record {
                _ if task.unreachable_at_ms.is_some() => "unreachable",
                TaskRecord { stop: Some(_), .. } => "stopping",
                _ if task.is_unheard() => "silent",
                TaskRecord { healthy_at_ms: Some(_), .. } => "healthy",
                TaskRecord { running_at_ms: Some(_), .. } => "running",
                _ => "starting",
            };
            add_exit(self.summarize_task(&task.record, state, &task.message), Exit::default())
        });

        let endpoints =
            self.tasks.values().filter(|task| task.is_serving()).map(|task| &task.record).flat_map(|task| {
                let ports = self.specs[&task.version].task.ports.iter().zip(&task.ports);
                ports.map(|(name, &port)| Endpoint {
                    host: task.host.clone(),
                    port,
                    name: name.clone(),
                    index: task.index,
                })
            });

        let runs = self.record.runs.iter().map(|run| {
            let (state, counts) = self.run_progress(run);
            let failed = self.index_tables.get(&run.status.run).map(|table| table.describe_failed());
            let exit = self.exits.find_for_run(run);
            RunStatus {
                run: run.status.run,
                state,
                counts,
                failed_indexes: failed.unwrap_or_else(|| run.status.failed_indexes.clone()),
                scheduled_at_ms: run.status.scheduled_at_ms,
                started_at_ms: run.status.started_at_ms,
                finished_at_ms: run.status.finished_at_ms,
                exit_code: exit.code,
                signal: exit.signal,
            }
        });

        JobStatus {
            summary: self.summarize(context),
            failed_version: self.record.failed_version,
            rollout_failure: self.service.rollout_failure.clone(),
            restart_failure: self.service.restart.failure.clone(),
            runs: runs.collect(),
            tasks: terminated.chain(active.take(MAX_LISTED_ITEMS)).collect(),
            endpoints: endpoints.take(MAX_LISTED_ITEMS).collect(),
            dependents: Vec::new(),
            events: self.record.events.iter().cloned().collect(),
            uploads: self.spec().list_uploads(),
            secrets: self.list_secret_names(self.record.version),
            rollback_secrets: self
                .find_rollback_target()
                .map(|version| self.list_secret_names(version))
                .unwrap_or_default(),
        }
    }

    fn list_secret_names(&self, version: u64) -> Vec<String> {
        let secrets = self.specs.get(&version).into_iter().flat_map(|spec| spec.task.list_secrets());
        secrets.map(|(_, name)| name.to_owned()).collect()
    }

    /// Describes what submitting `spec` would do. The job may have no version yet.
    pub(crate) fn plan(&self, context: &Context, spec: &JobSpec) -> Plan {
        let current = self.specs.get(&self.record.version);
        let scaled = current.map(|current| JobSpec { count: self.record.count, ..(**current).clone() });
        let mut plan = Plan {
            current_version: current.map(|_| self.record.version),
            changes: scaled.map(|current| current.changed_keys(spec)).unwrap_or_default(),
            next_run_at_ms: spec.schedule.as_ref().and_then(|schedule| schedule.next_after(context.now_ms)),
            uploads: spec.list_uploads(),
            ..Plan::default()
        };

        if spec.kind == JobKind::Batch {
            plan.start =
                if spec.schedule.is_none() && self.active_runs().count() == 0 { spec.count } else { 0 };
            return plan;
        }

        let mut occupied = BTreeSet::new();
        let mut matching = BTreeSet::new();
        for task in self.tasks.values().map(|task| &task.record).filter(|task| task.stop.is_none()) {
            let is_kept = (spec.per_agent || task.index < spec.count) && occupied.insert(task.index);
            if !is_kept {
                plan.stop += 1;
            }
            if self.specs[&task.version].task == spec.task {
                matching.insert(task.index);
            }
        }

        plan.replace = occupied.difference(&matching).count() as u32;
        plan.stops_first = plan.replace > 0 && may_stop_first(spec);
        if plan.stops_first {
            plan.blocked = self.predict_obstacle(context, spec).or_else(|| self.predict_hold(spec));
        }
        plan.start = if spec.per_agent { 0 } else { spec.count - occupied.len() as u32 };
        plan
    }
}

fn add_exit(task: StoredTask, exit: Exit) -> TaskSummary {
    let StoredTask { task_id, index, attempt, version, agent_id, host, state, message } = task;
    let Exit { code: exit_code, signal } = exit;
    TaskSummary { task_id, index, attempt, version, agent_id, host, state, message, exit_code, signal }
}
