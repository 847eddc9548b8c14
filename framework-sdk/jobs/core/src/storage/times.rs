//! A batch job's runs by scheduled time: those that are queued, and the results that its short history lacks.
//!
//! They have a record of their own, so that earlier releases still read a job's state.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};
use tepui_jobs_status::{JobState, RunTime, TimeState};

use super::failures::OpenFailure;
use super::job::StoredJob;
use super::records::{RecordId, RunRecord, push_bounded};
use crate::schedule::Schedule;

/// Well above the length of a queue, so that a slow dependent still finds the results of its dependency.
const MAX_RESULTS: usize = 256;
const MAX_RESULTS_IN_FULL_STORE: usize = 16;

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct TimesRecord {
    pub(crate) queue: VecDeque<QueuedRun>,
    results: VecDeque<TimeResult>,
    /// The numbers of the latest triggered runs.
    pub(crate) triggered_runs: VecDeque<u64>,
    /// The hashed idempotency keys of the latest triggers, each with the time at which it was first applied.
    pub(crate) triggers: VecDeque<(u64, u64)>,
    /// The job that this one follows, and the number of its last run that this one has seen.
    pub(crate) followed: Option<(String, u64)>,
    /// What a job without a cron expression takes from the start of its pipeline.
    pub(crate) inherited: InheritedSchedule,
    pub(crate) schedule_change: Option<ScheduleChange>,
    /// Cleared by a success.
    pub(crate) skip: Option<SkipRecord>,
    /// The end of the last success that has left the history.
    pub(crate) succeeded_at_ms: Option<u64>,
    /// The failures that were open after the last run that has left the history.
    pub(super) failures: VecDeque<OpenFailure>,
    /// The last run that failed through `after`, and why.
    pub(crate) unmet_dependency: Option<(u64, String)>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct QueuedRun {
    pub(crate) scheduled_at_ms: u64,
    pub(crate) queued_at_ms: u64,
    pub(crate) origin: RunOrigin,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum RunOrigin {
    Followed,
    Triggered,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct TimeResult {
    pub(crate) scheduled_at_ms: u64,
    /// A run number. Of the results of one time, the last with the highest rank counts.
    rank: u64,
    pub(crate) state: TimeState,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct InheritedSchedule {
    pub(crate) cron: Option<String>,
    pub(crate) time_zone: Option<String>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScheduleChange {
    pub(crate) at_ms: u64,
    /// The last time of the former schedule, which counts until the new one has had its first.
    pub(crate) last_due_ms: u64,
}

/// The first skip since the last success.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct SkipRecord {
    pub(crate) at_ms: u64,
    pub(crate) scheduled_at_ms: Option<u64>,
    pub(crate) message: String,
}

impl TimesRecord {
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn is_triggered(&self, run: &RunRecord) -> bool {
        self.triggered_runs.contains(&run.status.run)
    }
}

impl RunRecord {
    /// Returns the time that the run stands for.
    pub(crate) fn time_ms(&self) -> u64 {
        self.status.scheduled_at_ms.unwrap_or(self.status.started_at_ms)
    }

    fn to_result(&self) -> TimeResult {
        let state = match self.status.state {
            _ if self.is_active() && self.released => TimeState::Running,
            _ if self.is_active() => TimeState::Waiting,
            JobState::Succeeded => TimeState::Succeeded,
            JobState::Stopped => TimeState::Stopped,
            _ => TimeState::Failed,
        };
        TimeResult { scheduled_at_ms: self.time_ms(), rank: self.status.run, state }
    }
}

impl StoredJob {
    /// Returns the record for a change that must be saved.
    pub(crate) fn edit_times(&mut self) -> &mut TimesRecord {
        self.unsaved.insert(RecordId::Times);
        &mut self.times
    }

    /// Returns the job's cron schedule, which for a follower is that of the start of its pipeline.
    pub(crate) fn effective_schedule(&self) -> Option<Schedule> {
        match self.spec().schedule.as_ref()? {
            schedule if schedule.follows() => {
                Some(Schedule { cron: self.times.inherited.cron.clone()?, ..self.calendar() })
            }
            schedule => Some(schedule.clone()),
        }
    }

    /// Returns a daily schedule in the time zone in which the job's times are written.
    pub(crate) fn calendar(&self) -> Schedule {
        let own = self.spec().schedule.as_ref().filter(|schedule| !schedule.follows());
        let zone = own.map(|schedule| &schedule.time_zone).or(self.times.inherited.time_zone.as_ref());
        Schedule { time_zone: zone.map_or("UTC", String::as_str).to_owned(), ..Schedule::new("@daily") }
    }

    pub(crate) fn format_time(&self, time_ms: u64) -> String {
        self.calendar().format_time(time_ms)
    }

    /// Returns the last time at which the job was due, at or before this one.
    pub(crate) fn find_due_time(&self, time_ms: u64) -> Option<u64> {
        let due_ms = self.effective_schedule()?.latest_until(time_ms)?;
        match self.times.schedule_change {
            Some(change) if due_ms <= change.at_ms && change.last_due_ms <= time_ms => {
                Some(change.last_due_ms)
            }
            _ => Some(due_ms),
        }
    }

    /// Returns the result of the latest time in a period that has a run.
    pub(crate) fn find_result(&self, from_ms: u64, until_ms: u64) -> Option<TimeResult> {
        self.iter_results()
            .filter(|result| (from_ms..=until_ms).contains(&result.scheduled_at_ms))
            .filter(|result| result.state != TimeState::Skipped)
            .max_by_key(|result| (result.scheduled_at_ms, result.rank))
    }

    /// Returns the state of each of the latest times, oldest first.
    pub(crate) fn list_times(&self, limit: usize) -> Vec<RunTime> {
        let mut results: Vec<_> = self.iter_results().collect();
        results.sort_by_key(|result| result.rank);

        let mut states = BTreeMap::new();
        for result in results {
            states.insert(result.scheduled_at_ms, result.state);
        }

        let excess = states.len().saturating_sub(limit);
        states.into_iter().skip(excess).map(|(at_ms, state)| RunTime { at_ms, state }).collect()
    }

    fn iter_results(&self) -> impl Iterator<Item = TimeResult> {
        let queued = self.times.queue.iter().map(|run| TimeResult {
            scheduled_at_ms: run.scheduled_at_ms,
            rank: u64::MAX,
            state: TimeState::Queued,
        });
        let runs = self.record.runs.iter().map(RunRecord::to_result);
        runs.chain(self.times.results.iter().copied()).chain(queued)
    }

    /// Keeps the result of a run that leaves the history.
    pub(crate) fn archive(&mut self, run: &RunRecord) {
        let mut failures = std::mem::take(&mut self.times.failures);
        self.apply_result(&mut failures, run);

        let times = self.edit_times();
        times.failures = failures;
        push_bounded(&mut times.results, run.to_result(), MAX_RESULTS);
        if run.status.state == JobState::Succeeded {
            times.succeeded_at_ms = run.status.finished_at_ms;
        }
    }

    /// Frees space, so that old results never keep a job from launching.
    pub(crate) fn drop_old_results(&mut self) {
        while self.times.results.len() > MAX_RESULTS_IN_FULL_STORE {
            self.edit_times().results.pop_front();
        }
        while self.times.failures.len() > MAX_RESULTS_IN_FULL_STORE {
            self.edit_times().failures.pop_front();
        }
    }

    /// Logs that runs were dropped, and remembers it until the next success.
    pub(crate) fn note_skip(&mut self, now_ms: u64, skipped: &[u64], message: String) {
        self.log(now_ms, &message);

        let times = self.edit_times();
        times.skip.get_or_insert(SkipRecord {
            at_ms: now_ms,
            scheduled_at_ms: skipped.first().copied(),
            message,
        });
        for &scheduled_at_ms in skipped {
            let result = TimeResult { scheduled_at_ms, rank: 0, state: TimeState::Skipped };
            push_bounded(&mut times.results, result, MAX_RESULTS);
        }
    }

    pub(crate) fn clear_skip(&mut self) {
        if self.times.skip.is_some() {
            self.edit_times().skip = None;
        }
    }

    /// Empties the queue. Its times count as stopped, so that no waiter takes an earlier run for the one it asked for.
    pub(crate) fn cancel_queue(&mut self) {
        let rank = self.last_run_number();
        while let Some(QueuedRun { scheduled_at_ms, .. }) = self.times.queue.pop_front() {
            let result = TimeResult { scheduled_at_ms, rank, state: TimeState::Stopped };
            push_bounded(&mut self.edit_times().results, result, MAX_RESULTS);
        }
    }

    pub(crate) fn last_run_number(&self) -> u64 {
        self.record.runs.last().map_or(0, |run| run.status.run)
    }
}
