//! The engine's planning: turns scans into plans, closes the windows of an idle source, and follows files that were
//! renamed after planning.

mod tables;

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::time::Duration;

use tepui_std_ext::clock::unix_time_ms;
use tokio::time::Instant;
use tracing::info;

use self::tables::TrackedTable;
use super::participants::list_participants;
use super::{BatchWork, Engine, SlotExecutor, blocking, millis};
use crate::connectors::source::{Scan, ScanLimits, SourceError, files};
use crate::language::job::Until;
use crate::operators::watermark_ms;
use crate::runtime::batch::pacing::Pacer;
use crate::runtime::batch::{DriverSlot, SlotFailure, SlotResult, plan_next};
use crate::runtime::commit::Proposal;
use crate::runtime::driver::EngineError;
use crate::storage::names;
use crate::storage::probe::Probe;
use crate::storage::register::{EndOffsets, Plan, PlanStamp, RegisterStore, Sections};

/// Maximum number of times that one batch follows renamed files.
const MAX_RELOCATIONS: u32 = 10;

/// What the engine remembers from one plan to the next.
#[derive(Default)]
pub(super) struct Planner {
    pub(super) pacer: Pacer,
    pub(super) driver_slot: DriverSlot,
    /// `None` before this driver's first scan.
    pub(super) last_scan: Option<ScanSummary>,
    /// How late the current batch started, in milliseconds.
    pub(super) delay_ms: u64,
    /// When this driver made its last plan.
    planned_at: Option<Instant>,
    tables: Vec<TrackedTable>,
    /// The batch with which a run with `source.until` ends, once a scan has caught up.
    pub(super) last_batch: Option<u64>,
}

pub(super) struct ScanSummary {
    pub(super) has_backlog: bool,
    stall_reason: Option<String>,
}

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Returns whether the next batch is planned while this one runs. That saves a write, but leaves out the records
    /// that arrive until it starts, so an endless job does it only with a backlog.
    pub(super) fn plans_ahead(&self) -> bool {
        let has_backlog = self.planner.last_scan.as_ref().is_none_or(|scan| scan.has_backlog);
        self.setup.job.source.finite || (has_backlog && self.planner.last_batch.is_none())
    }

    /// Returns whether the input has ended, or this run has committed all that it is to read.
    pub(super) fn is_run_complete(&self) -> bool {
        self.protocol.finished
            || self.planner.last_batch.is_some_and(|last| self.protocol.committed.batch >= last)
    }

    /// Returns what stands for the next scan if the engine does not plan ahead.
    pub(super) fn assume_no_input(&self) -> Scan {
        Scan {
            unread_bytes: self.protocol.sections.status.unread_bytes.and(Some(0)),
            stall_reason: self.planner.last_scan.as_ref().and_then(|scan| scan.stall_reason.clone()),
            ..Scan::default()
        }
    }

    /// Plans a batch while none is running, if there is input. A job that `is_quiet` otherwise records that its last
    /// batch is published; a busy one leaves that to its next write.
    pub(super) async fn plan_now(&mut self, is_quiet: bool) -> Result<(), EngineError> {
        let limits = self.scan_limits();
        let is_first_batch = self.protocol.committed.batch == 0;
        let mut scan =
            match self.enumerator.scan(&self.protocol.committed.position, limits, &self.conditions).await {
                // Later, a missing directory may be a mount that comes back. At the start it is a configuration error.
                Err(SourceError::Io { file, source })
                    if is_first_batch && source.kind() == ErrorKind::NotFound =>
                {
                    return Err(SourceError::Absent { path: file }.into());
                }
                scan => scan?,
            };
        self.check_source(&scan)?;

        self.time.idle_watermark_ms = self.idle_watermark(&scan);
        scan.must_commit |= self.time.idle_watermark_ms.is_some();
        scan.must_commit |= self.is_watermark_due(&scan);

        let mut next = self.protocol.propose();
        for participant in list_participants(next.sections_mut()) {
            scan.must_commit |= participant.needs_batch(&self.setup.job);
        }

        self.update_notes(&mut next);
        self.plan(&scan, &mut next).await?;
        let has_changed = next.sections != self.protocol.sections;
        next.sections_mut().status.unread_bytes = scan.unread_bytes;

        let Some(plan) = &next.plan else {
            next.mark_published();
            let has_new_notes = self.conditions.describe().notes != self.protocol.sections.status.notes;
            if has_changed || has_new_notes || (is_quiet && next.published != self.protocol.published) {
                self.write(next).await?;
            }
            return Ok(());
        };

        let must_store = self.must_store_plan(plan, &scan);
        if scan.source.is_some() {
            next.sections_mut().definition.source_id = scan.source;
        }

        if must_store {
            self.write(next).await?;
        } else {
            self.protocol.hold(next);
            self.planner.driver_slot.offer(&self.setup.job, self.setup.disk, scan.chunks);
        }
        Ok(())
    }

    /// Rejects a source that was replaced, since positions are meaningless in a different source.
    pub(super) fn check_source(&self, scan: &Scan) -> Result<(), SourceError> {
        let known = self.protocol.sections.definition.source_id.as_ref().zip(scan.source.as_ref());
        if known.is_some_and(|(old, new)| old != new) {
            let detail = "it was deleted and recreated under the same name".to_owned();
            return Err(SourceError::Changed { file: "the topic".to_owned(), detail });
        }
        Ok(())
    }

    pub(super) fn scan_limits(&self) -> ScanLimits {
        let batch = &self.setup.job.batch;
        let records = if self.setup.job.back_pressure.enabled {
            self.protocol.sections.status.limit_records
        } else {
            batch.max_records
        };
        let records = self.planner.pacer.adjust_limit(&self.setup.job, records.clamp(1, batch.max_records));
        ScanLimits { records, bytes: batch.max_bytes }
    }

    /// Adds to `next` the plan of the batch that reads `scan`, if one is needed, and the file index after it.
    pub(super) async fn plan(&mut self, scan: &Scan, next: &mut Proposal) -> Result<(), EngineError> {
        let batch = next.committed.batch + 1;
        let Sections { source, time, .. } = next.sections_mut();

        self.planner.pacer.record_scan(scan.has_backlog);
        self.planner.last_scan =
            Some(ScanSummary { has_backlog: scan.has_backlog, stall_reason: scan.stall_reason.clone() });

        let stamp = self.time.stamp(&self.setup.job, scan);
        Box::pin(self.refresh_late_account(&mut time.kept_late)).await;

        let slots = self.count_slots(scan);
        let finite = self.setup.job.source.finite;
        let plan = plan_next(batch, scan, slots, finite, unix_time_ms().cast_signed());
        self.enumerator.accept_scan(source, plan.is_some(), &self.conditions);
        self.planner.last_batch = match (self.setup.job.source.until, &plan) {
            (Some(Until::CaughtUp), Some(_)) if scan.has_caught_up => Some(batch),
            (Some(Until::CaughtUp), None) if scan.has_caught_up => Some(batch - 1),
            _ => None,
        };
        let Some(plan) = plan else { return Ok(()) };
        self.planner.planned_at = Some(Instant::now());

        time.stamp = Some(PlanStamp { late_room: self.find_late_room(&plan, &time.kept_late), ..stamp });
        if scan.fixes_end {
            source.end_offsets = EndOffsets::Planned;
        }

        let disk = self.setup.disk;
        let name = names::unique(batch, self.setup.generation, "files");
        source.planned_files =
            self.enumerator.with_files(move |files| files.save(disk, &name)).await?.transpose()?;
        Ok(next.plan(plan)?)
    }

    /// Archives or deletes the input files that the last commit has released.
    pub(super) async fn clean_source(&mut self) -> Result<(), EngineError> {
        let committed = self.protocol.sections.source.files.as_ref().and_then(|index| index.cleanup.as_ref());
        if let Some(round) = committed.map(|round| round.number)
            && self.enumerator.files().is_some_and(|files| files.has_cleanup())
        {
            let disk = self.setup.disk;
            self.enumerator.with_files(move |files| files.clean(round, disk)).await?.transpose()?;
        }
        Ok(())
    }

    /// Returns the watermark that closes the windows of a source that `scan` has found idle.
    fn idle_watermark(&mut self, scan: &Scan) -> Option<i64> {
        let has_input = scan.has_backlog || scan.chunks.iter().any(|chunk| !chunk.ends.is_empty());
        if scan.stall_reason.is_some() || has_input {
            self.time.active_at = Instant::now();
            return None;
        }

        let may_have_files = self.enumerator.files().is_some() && !scan.exhausted;
        if may_have_files { None } else { self.find_idle_watermark(Duration::ZERO) }
    }

    /// Returns the watermark that closes windows if the source stays idle for `ahead`, and if there are any to close.
    /// They must have ended by the wall clock, so that a pause does not make the rest of the current window late.
    pub(super) fn find_idle_watermark(&self, ahead: Duration) -> Option<i64> {
        let job = &self.setup.job;
        let timeout = job.source.event_time.as_ref()?.idle_timeout?;
        if job.source.finite || self.time.active_at.elapsed() + ahead < timeout {
            return None;
        }

        let clock_ms = self.time.read_settled_clock() + millis(ahead).cast_signed();
        let limit_ms = watermark_ms(job, Some(clock_ms), false)?;
        let end_ms = if job.uses_watermark() && !job.targets().is_empty() {
            // A window of a target may end at any second.
            Some(limit_ms - limit_ms.rem_euclid(1000))
        } else {
            self.shards.as_ref()?.latest_window_end(limit_ms.min(self.find_idle_limit().unwrap_or(i64::MAX)))
        };
        if end_ms > self.protocol.committed.watermark_ms { end_ms } else { None }
    }

    /// Runs the slots of a failed batch again if their files have been renamed. Otherwise returns the error.
    pub(super) async fn rerun_with_moved_files(
        &mut self,
        plan: &Plan,
        planned_work: &BatchWork,
        mut failure: SlotFailure,
    ) -> Result<Vec<SlotResult>, EngineError> {
        let Some(dir) = self.setup.job.source.directory().cloned() else { return Err(failure.into()) };

        let mut moved = BTreeMap::new();
        for _ in 0..MAX_RELOCATIONS {
            let job = self.setup.job.clone();
            let dir = dir.clone();
            let slots = plan.slots.clone();
            let index = self.protocol.sections.source.planned_files.clone();
            match blocking(move || files::find_moved(&job, &dir, index?, slots.iter().flatten())).await? {
                Some(found) if found != moved => moved = found,
                _ => break,
            }

            info!(
                batch = plan.batch,
                files = moved.len(),
                "planned files were renamed; running the batch again"
            );
            let mut work = planned_work.clone();
            for task in &mut work.tasks {
                task.moved.clone_from(&moved);
            }
            match self.setup.slots.run(work, &self.conditions).await {
                Ok(results) => return Ok(results),
                Err(next) => failure = next,
            }
        }

        // A slot cannot tell a deleted file from one that only its host cannot see. If the driver cannot see it either,
        // the error is permanent.
        let ranges: Vec<_> =
            plan.slots.iter().flatten().filter(|r| !moved.contains_key(&r.file)).cloned().collect();
        match blocking(move || files::find_deleted(&dir, &ranges)).await? {
            Some(file) if failure.transient => Err(SourceError::Missing { file }.into()),
            _ => Err(failure.into()),
        }
    }
}
