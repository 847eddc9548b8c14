//! `after` for batch runs: which run of a dependency counts, and whether the dependent starts, waits or fails.
//!
//! A run for the time T needs the dependency's latest run from its last scheduled time until T. When either of them
//! really starts does not matter. Without a time or a schedule, the dependency's latest run counts.

use tepui_jobs_status::{JobState, TimeState};

use super::follow::list_unseen_times;
use crate::context::JobName;
use crate::job::{Job, WaitingReason};
use crate::scheduler::JobScheduler;
use crate::storage::records::RunRecord;
use crate::storage::times::RunOrigin;

enum DependencyState {
    Met,
    /// With the job whose next change may decide it.
    Pending(JobName),
    /// With a predicate about the dependency.
    Unmet(String),
}

impl JobScheduler {
    /// Releases or fails the job's runs that wait for `after`.
    pub(crate) fn check_dependencies(&mut self, name: &JobName) {
        let runs = self.jobs.get(name).map_or(0, |job| job.stored.record.runs.len());
        for position in 0..runs {
            self.check_run(name, position);
        }
    }

    fn check_run(&mut self, name: &JobName, position: usize) {
        let job = &self.jobs[name].stored;
        let run = &job.record.runs[position];
        if !run.is_active() || run.released {
            return;
        }

        let mut awaited = None;
        let mut failed = None;
        for dependency in &job.specs[&run.version].after {
            let other = self.jobs.get(dependency.as_str());
            let state = match other {
                Some(other) => self.match_run(other, run),
                None => DependencyState::Unmet("no longer exists".to_owned()),
            };

            match state {
                DependencyState::Met => {}
                DependencyState::Pending(deciding) => {
                    for watched in [deciding, JobName::from(dependency.as_str())] {
                        self.dependents.entry(watched).or_default().insert(name.clone());
                    }
                    awaited = other.map(|other| other.stored.describe_wait());
                }
                DependencyState::Unmet(why) => {
                    failed = Some((run.status.run, format!("job '{dependency}' {why}")));
                }
            }
        }

        let Some(job) = self.jobs.get_mut(name) else { return };
        if let Some((number, why)) = failed {
            job.stored.edit().runs[position].aborted = true;
            job.stored.log(self.context.now_ms, &format!("run {number} failed: {why}"));
            job.stored.edit_times().unmet_dependency = Some((number, why));
        } else if awaited.is_some() {
            job.blocked_reason = awaited.map(WaitingReason::other);
            return;
        } else {
            job.stored.edit().runs[position].released = true;
        }
        self.changed.insert(name.clone());
    }

    fn match_run(&self, dependency: &Job, run: &RunRecord) -> DependencyState {
        if let Some(state) =
            run.status.scheduled_at_ms.and_then(|time_ms| self.match_time(dependency, time_ms))
        {
            return state;
        }

        match dependency.stored.result_for_dependent(run.status.started_at_ms) {
            JobState::Succeeded => DependencyState::Met,
            JobState::Pending => DependencyState::Pending(dependency.stored.name.clone()),
            _ => DependencyState::Unmet("did not succeed".to_owned()),
        }
    }

    /// Returns `None` for a dependency that has neither a schedule nor a run for exactly this time.
    fn match_time(&self, dependency: &Job, time_ms: u64) -> Option<DependencyState> {
        let stored = &dependency.stored;
        let due_ms = stored.find_due_time(time_ms);
        let from_ms = due_ms.unwrap_or(time_ms);

        if let Some(result) = stored.find_result(from_ms, time_ms) {
            return Some(match result.state {
                TimeState::Succeeded => DependencyState::Met,
                state if state.is_active() => DependencyState::Pending(stored.name.clone()),
                _ => {
                    let time = stored.format_time(result.scheduled_at_ms);
                    DependencyState::Unmet(format!("did not succeed for {time}"))
                }
            });
        }
        if let Some(deciding) = self.find_job_that_owes(dependency, from_ms) {
            return Some(DependencyState::Pending(deciding));
        }

        let time = stored.format_time(due_ms?);
        let prefix = if stored.record.stopped { "is stopped, and " } else { "" };
        Some(DependencyState::Unmet(format!("{prefix}has no result for {time}")))
    }

    /// If a job may still get a run for this time, returns the job of its pipeline that has to take the next step.
    fn find_job_that_owes<'a>(&'a self, mut job: &'a Job, time_ms: u64) -> Option<JobName> {
        for _ in 0..self.jobs.len() {
            let stored = &job.stored;
            let mut queued = stored.times.queue.iter().filter(|run| run.origin == RunOrigin::Followed);
            let is_behind = job.trigger.next_run_at_ms().is_some_and(|next_ms| next_ms <= time_ms);
            if is_behind || queued.any(|run| run.scheduled_at_ms == time_ms) {
                return Some(stored.name.clone());
            }

            job = self.jobs.get(stored.followed_job()?)?.as_ref();
            if list_unseen_times(stored, &job.stored).contains(&time_ms) {
                return Some(stored.name.clone());
            }
        }
        None
    }
}
