//! Batch runs: arrays, retries, gangs and reruns.
//!
//! A success is final. Every attempt that may have run counts against `retries`, whether it failed or was lost,
//! unless it was preempted.

use tepui_jobs_status::{Counts, JobState, WaitingCause};

use crate::command::Rejection;
use crate::context::{Context, Deadlines};
use crate::indexes::{FAILED, INDEXES_PER_PAGE, IndexTable, SUCCEEDED};
use crate::job::{Job, WaitingReason, backoff_ms};
use crate::storage::records::{RecordId, RunProgress, RunRecord, StopCause, TaskRecord};
use crate::tasks::TaskEnd;

/// Runs that a job remembers, including the active ones.
pub(crate) const MAX_RUNS: usize = 16;

impl Job {
    pub(crate) fn active_runs(&self) -> impl Iterator<Item = &RunRecord> {
        self.record.runs.iter().filter(|run| run.is_active())
    }

    /// Returns the result that counts for a dependent's run: that of the latest run when the dependent's began, or else
    /// of the first since.
    pub(crate) fn result_for(&self, started_at_ms: u64) -> JobState {
        let runs = &self.record.runs;
        match runs.iter().rfind(|run| run.status.started_at_ms <= started_at_ms).or(runs.first()) {
            Some(run) if !run.is_active() => run.status.state,
            None if self.record.stopped || self.is_service() => JobState::Stopped,
            _ => JobState::Pending,
        }
    }

    pub(crate) fn start_run(&mut self, now_ms: u64, scheduled_at_ms: Option<u64>) {
        let active: Vec<u64> = self.active_runs().map(|run| run.status.run).collect();
        self.drop_tables(|run| !active.contains(&run));

        let run = self.record.runs.last().map_or(1, |last| last.status.run + 1);
        let table = IndexTable::new(self.spec().count);
        let status = RunProgress {
            run,
            state: JobState::Pending,
            counts: table.counts(),
            failed_indexes: String::new(),
            scheduled_at_ms,
            started_at_ms: now_ms,
            finished_at_ms: None,
        };
        self.index_tables.insert(run, table);

        let version = self.record.version;
        let released = self.spec().after.is_empty();
        let runs = &mut self.edit().runs;
        if runs.len() >= MAX_RUNS
            && let Some(oldest) = runs.iter().position(|run| !run.is_active())
        {
            runs.remove(oldest);
        }
        runs.push(RunRecord { status, version, released, canceled: false, aborted: false });
    }

    pub(crate) fn drop_tables(&mut self, should_drop: impl Fn(u64) -> bool) {
        for (run, table) in self.index_tables.extract_if(.., |run, _| should_drop(*run)) {
            self.unsaved.extend(table.pages().map(|page| RecordId::Indexes { run, page }));
        }
    }

    pub(crate) fn cancel_runs(&mut self, context: &mut Context) {
        if self.active_runs().any(|run| !run.canceled) {
            for run in self.edit().runs.iter_mut().filter(|run| run.is_active()) {
                run.canceled = true;
            }
            self.stop_tasks(context, StopCause::Unwanted, &|_| true);
        }
    }

    pub(crate) fn stop_tasks(
        &mut self,
        context: &mut Context,
        cause: StopCause,
        select: &dyn Fn(&TaskRecord) -> bool,
    ) {
        let selected = self.tasks.values().filter(|task| select(&task.record));
        for launch in selected.map(|task| task.record.launch).collect::<Vec<_>>() {
            self.stop_task(context, launch, cause);
        }
    }

    /// Returns how many tasks can start now.
    pub(crate) fn advance_batch(&mut self, context: &mut Context, deadlines: &mut Deadlines) -> u32 {
        self.finish_runs(context.now_ms);
        self.trigger_runs(context, deadlines);
        self.expire_prepared(deadlines);

        let backoffs =
            self.index_tables.values_mut().filter_map(|table| table.expire_backoffs(context.now_ms));
        for at_ms in backoffs {
            deadlines.add(at_ms);
        }

        let reason = self.active_runs().find_map(|run| self.count_startable(run).err());
        self.blocked_reason = reason.or(self.blocked_reason.take());
        self.next_startable_run().map_or(0, |(_, tasks)| tasks)
    }

    /// Returns the oldest run with tasks that can start, and their number.
    pub(crate) fn next_startable_run(&self) -> Option<(&RunRecord, u32)> {
        self.active_runs()
            .map(|run| (run, self.count_startable(run).unwrap_or(0)))
            .find(|(_, tasks)| *tasks > 0)
    }

    /// Returns how many tasks of a run can start, or why its waiting tasks cannot.
    fn count_startable(&self, run: &RunRecord) -> Result<u32, WaitingReason> {
        let spec = &self.specs[&run.version];
        let table = &self.index_tables[&run.status.run];
        let Counts { active, waiting, .. } = table.counts();
        let room = spec.max_parallel.unwrap_or(u32::MAX).saturating_sub(active);
        let needed_at_once = if spec.gang { waiting } else { 1 };

        if !run.released || run.canceled || run.aborted || waiting == 0 {
            Ok(0)
        } else if spec.gang && active > 0 {
            Err(WaitingReason::other("the gang restarts when all its tasks have stopped"))
        } else if table.startable() < needed_at_once {
            Err(WaitingReason::new(WaitingCause::Backoff, "backing off before a retry"))
        } else if room == 0 {
            Err(WaitingReason::other("max_parallel is reached"))
        } else {
            Ok(table.startable().min(room))
        }
    }

    pub(crate) fn finish_runs(&mut self, now_ms: u64) {
        let latest = self.record.runs.last().map(|run| run.status.run);
        let mut obsolete = Vec::new();
        for run in self.record.runs.iter_mut().filter(|run| run.is_active()) {
            let table = &self.index_tables[&run.status.run];
            let counts = table.counts();
            let gang_failed = self.specs[&run.version].gang && counts.failed > 0;
            run.status.state = match counts {
                Counts { active: 1.., .. } => continue,
                Counts { waiting: 0, failed: 0, .. } => JobState::Succeeded,
                _ if run.canceled => JobState::Stopped,
                _ if run.aborted || gang_failed || counts.waiting == 0 => JobState::Failed,
                _ => continue,
            };

            run.status.counts = Counts { waiting: 0, ..counts };
            run.status.failed_indexes = table.describe_failed();
            run.status.finished_at_ms = Some(now_ms);
            self.unsaved.insert(RecordId::State);
            // Only the latest run can be rerun, and only if it did not succeed. Any other no longer needs its table.
            if run.status.state == JobState::Succeeded || Some(run.status.run) != latest {
                obsolete.push(run.status.run);
            }
        }

        self.drop_tables(|run| obsolete.contains(&run));
    }

    pub(crate) fn on_attempt_ended(&mut self, context: &mut Context, task: &TaskRecord, outcome: TaskEnd) {
        let spec = &self.specs[&task.version];
        // The result of an index is `SUCCEEDED`, `FAILED`, or the number of failures of one that runs again.
        let (result, delay_ms) = match outcome {
            TaskEnd::Succeeded => (SUCCEEDED, 0),
            TaskEnd::NotStarted | TaskEnd::Preempted => (task.failures, 0),
            _ if task.stop == Some(StopCause::Unwanted) => (task.failures, 0),
            _ if u32::from(task.failures) >= spec.retries => (FAILED, 0),
            _ => (task.failures + 1, backoff_ms(spec.restart, task.failures)),
        };

        if let Some(table) = self.index_tables.get_mut(&task.run) {
            table.end_attempt(task.index, result, context.now_ms.saturating_add(delay_ms));
            self.unsaved.insert(RecordId::Indexes { run: task.run, page: task.index / INDEXES_PER_PAGE });
        }

        self.demand.renewed |= spec.max_per_agent.is_some();
        if spec.gang && result != SUCCEEDED && task.stop.is_none() {
            // The rest of a preempted gang uses no retry either, however its tasks end.
            let cause = if outcome == TaskEnd::Preempted { StopCause::Unwanted } else { StopCause::Gang };
            self.stop_tasks(context, cause, &|other| other.run == task.run);
        }
    }

    /// Reopens the latest run for its unsuccessful indexes, or for the selected ones.
    pub(crate) fn rerun(&mut self, now_ms: u64, selected: &[u32]) -> Result<(), Rejection> {
        let conflict =
            |problem: &str| Err(Rejection::Conflict(format!("cannot rerun job '{}': {problem}", self.name)));
        let Some(run) = self.record.runs.last_mut() else { return conflict("it has no batch run") };
        if run.is_active() {
            return conflict("its latest run is in progress; wait for it or stop it");
        }
        let Some(table) = self.index_tables.get_mut(&run.status.run) else {
            return conflict("every index succeeded");
        };

        let count = table.counts().desired;
        if let Some(index) = selected.iter().find(|index| **index >= count || table.get(**index) == SUCCEEDED)
        {
            return conflict(&format!(
                "index {index} {}",
                if *index < count { "succeeded" } else { "does not exist" }
            ));
        }
        if self.specs[&run.version].gang && !selected.is_empty() {
            return conflict("a gang starts as a whole; omit the indexes");
        }

        // Resetting its failures to 0 makes an index run again. Unfinished ones outside a selection count as failed.
        for index in 0..count {
            if table.get(index) != SUCCEEDED {
                table.set(index, if selected.is_empty() { 0 } else { FAILED });
            }
        }
        for index in selected {
            table.set(*index, 0);
        }
        table.rewind();
        self.unsaved.extend(table.pages().map(|page| RecordId::Indexes { run: run.status.run, page }));

        run.canceled = false;
        run.aborted = false;
        run.status.finished_at_ms = None;
        run.status.started_at_ms = now_ms;
        let number = run.status.run;
        self.record_remaining_exit(number);

        // A stopped schedule stays stopped.
        self.edit().stopped &= self.spec().schedule.is_some();
        Ok(())
    }
}
