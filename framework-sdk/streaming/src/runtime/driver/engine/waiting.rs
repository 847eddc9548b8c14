//! The engine's time between batches: it waits for input or a timer, and follows its [`Schedule`].

use std::time::Duration;

use tepui_sdk::lease::waits;
use tepui_std_ext::clock::unix_time_ms;
use tokio::time::{Instant, sleep_until};
use tracing::info;

use super::{Engine, SlotExecutor, millis};
use crate::connectors::source::Wakeup;
use crate::language::job::OnBadRecord;
use crate::runtime::batch::schedule::cpu_wait::CpuWaitClock;
use crate::runtime::batch::schedule::spacing::BatchSpacing;
use crate::runtime::batch::schedule::{BatchCost, LogSample, Schedule, TIMER_HORIZON};
use crate::runtime::driver::EngineError;
use crate::runtime::driver::pauses::{FailureCounts, PauseMeter, Turn};
use crate::storage::conditions::StallReason;
use crate::storage::probe::Probe;
use crate::storage::register::RegisterStore;

/// The masters report a driver as stalled if a turn is this much later than its interval and its input explain.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(12);
/// The slowest pace that is expected of a batch.
const MIN_RECORDS_PER_SECOND: u64 = 1_000;

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Runs batches until the run is complete.
    pub(super) async fn follow_schedule(&mut self) -> Result<(), EngineError> {
        let interval = self.setup.job.batch.interval;
        let mut schedule = Schedule::new(interval, self.setup.job.starts_on_arrival(), Instant::now());
        let mut spacing = BatchSpacing::new(&self.setup.job);
        let follows_host_load = self.setup.options.owns_process && self.setup.job.starts_on_arrival();
        let cpu_wait = if follows_host_load { CpuWaitClock::open() } else { CpuWaitClock::default() };
        let mut pauses = PauseMeter::new(self.count_failures());

        // Input has piled up during the restart, so the plan that follows the stored one is already overdue.
        let mut is_resuming = self.protocol.committed.batch > 0 && self.protocol.plan.is_some();
        while !self.is_run_complete() {
            let started = Instant::now();
            let last_batch = self.protocol.committed.batch;
            let last_records = self.protocol.totals.records;
            self.take_turn(&mut schedule, &cpu_wait, started).await?;
            Box::pin(self.clean_source()).await?;

            let committed = &self.protocol.committed;
            let staged = committed.outputs.iter().map(|file| file.bytes).sum();
            let bytes = if committed.batch > last_batch { staged } else { 0 };
            let longer_gap = spacing.record_turn(self.protocol.totals.records - last_records, bytes);
            let gap = longer_gap.unwrap_or(interval);

            // A scan that finds nothing is progress, unless input may be out of reach.
            let is_blocked =
                self.conditions.has_failed_attempt(&[StallReason::Source, StallReason::Receivers]);
            if self.protocol.committed.batch > last_batch || !is_blocked {
                waits().record_step(Some(STEP_TIMEOUT + gap + started.elapsed()));
            }

            let is_complete = self.is_run_complete();
            Box::pin(self.observers.details.flush(&self.setup.store, is_complete)).await;
            self.refresh_conditions().await?;
            Box::pin(self.maintain_dead_letters()).await;
            Box::pin(self.report_pause(&mut pauses, started, last_batch)).await?;

            let ended = Instant::now();
            match &self.protocol.plan {
                Some(plan) if is_resuming || self.planner.pacer.is_due(&self.setup.job, plan) => {}
                Some(_) => sleep_until(started + interval).await,
                None if is_complete => {}
                None if longer_gap.is_some() => {
                    // A savepoint would otherwise wait for the next scan.
                    Box::pin(self.record_publication()).await?;
                    sleep_until(started + gap).await;
                }
                None => Box::pin(self.wait_for_next_scan(&mut schedule)).await,
            }
            is_resuming = false;

            let overrun = ended.saturating_duration_since(started + interval);
            self.planner.delay_ms = millis(overrun.saturating_sub(ended.elapsed()));
        }
        Ok(())
    }

    /// Runs the stored plan, or a new one if there is input.
    async fn take_turn(
        &mut self,
        schedule: &mut Schedule,
        cpu_wait: &CpuWaitClock,
        started: Instant,
    ) -> Result<(), EngineError> {
        let earlier_wait = cpu_wait.read();
        if self.protocol.plan.is_none() {
            Box::pin(self.plan_now(schedule.is_quiet(started))).await?;
        }
        Box::pin(self.prepare_tables()).await?;

        let is_single_write = self.protocol.has_unstored_plan();
        let Some(plan) = self.protocol.plan.clone() else {
            schedule.record_empty_scan(started, Instant::now());
            return Ok(());
        };

        let last_ms = self.protocol.sections.status.stats.last().map_or(0, |stats| stats.ms);
        let expected =
            Duration::from_secs(plan.records / MIN_RECORDS_PER_SECOND) + Duration::from_millis(last_ms);
        self.conditions.begin_step(STEP_TIMEOUT + 2 * expected);

        let bad_records = self.protocol.totals.bad_records;
        Box::pin(self.run_batch(plan)).await?;

        if schedule.needs_log_sample(Instant::now()) {
            let index = Box::pin(self.setup.store.read_log_index()).await;
            schedule.record_log(LogSample { at: Instant::now(), index });
        }

        let stats = self.protocol.sections.status.stats.last();
        let cost = BatchCost {
            commit_time: Duration::from_millis(stats.map_or(0, |stats| stats.commit_ms)),
            cpu_wait: cpu_wait.read().saturating_sub(earlier_wait),
            is_single_write,
            state_bytes: stats.and_then(|stats| stats.state_bytes).unwrap_or(0),
            has_dead_letters: self.protocol.totals.bad_records > bad_records
                && self.setup.job.source.on_bad_record == OnBadRecord::DeadLetter,
            has_temporary_table: self.publisher.has_created_table(),
        };
        schedule.record_batch(started, cost);
        Ok(())
    }

    /// Stores the pause that has ended with the turn after `last_batch`, if there is one.
    async fn report_pause(
        &mut self,
        meter: &mut PauseMeter,
        started: Instant,
        last_batch: u64,
    ) -> Result<(), EngineError> {
        let turn = Turn {
            duration: started.elapsed(),
            ended_at_ms: unix_time_ms(),
            outage_time: self.conditions.take_outage_time(),
            has_committed: self.protocol.committed.batch > last_batch,
            lacks_receivers: self.lacks_receivers(),
            failures: self.count_failures(),
        };
        let status = &self.protocol.sections.status;
        let Some(pause) = meter.end_turn(&turn, status.paused_since_ms, &status.stats) else {
            return Ok(());
        };

        info!(lost = %pause.cause, pause_ms = pause.duration_ms, "the job has recovered");
        let mut next = self.protocol.propose();
        let status = &mut next.sections_mut().status;
        status.pauses.add(pause.cause, pause.started_at_ms, pause.duration_ms);
        status.paused_since_ms = None;
        self.write(next).await.map(drop)
    }

    fn lacks_receivers(&self) -> bool {
        let Some(receiver) = self.setup.job.source.receiver() else { return false };
        self.setup.slots.count_responsive().is_some_and(|count| count < receiver.copies)
    }

    fn count_failures(&self) -> FailureCounts {
        FailureCounts {
            leader: self.setup.store.count_leader_failures(),
            executors: self.setup.slots.count_losses(),
        }
    }

    async fn wait_for_next_scan(&mut self, schedule: &mut Schedule) {
        let output = &self.protocol.sections.output;
        let has_timer = || {
            output.has_due_files(&self.setup.job, TIMER_HORIZON)
                || self.find_idle_watermark(TIMER_HORIZON).is_some()
        };
        let wakeup = match schedule.find_wait_deadline(Instant::now(), has_timer) {
            Some(deadline) => self.enumerator.wait_for_input(deadline).await,
            None => Wakeup::TimedOut,
        };

        // A timer takes up to a millisecond, even if its time has passed.
        let now = Instant::now();
        let start = schedule.find_next_start(now, wakeup);
        if start > now {
            sleep_until(start).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}
