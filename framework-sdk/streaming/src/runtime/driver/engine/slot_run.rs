//! The engine's run of a batch's slots, and the work that overlaps with it.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::early_merge::EarlyMerge;
use super::small_batches::MAX_UNSTORED_TIME;
use super::storage::RegisterWriter;
use super::{BatchWork, EarlyResults, Engine, SlotExecutor};
use crate::connectors::source::{Scan, SourceError};
use crate::language::job::SinkCapability;
use crate::runtime::batch::local_times::LocalHistory;
use crate::runtime::batch::schedule::has_frequent_batches;
use crate::runtime::batch::{SlotFailure, SlotResult, SlotTask};
use crate::runtime::driver::EngineError;
use crate::runtime::driver::deduplication::Deduplication;
use crate::storage::conditions::StallReason;
use crate::storage::position::Range;
use crate::storage::probe::{Point, Probe};
use crate::storage::register::{Plan, RegisterStore, Sections};
use crate::storage::wal::client::WalClient;

/// What the slots of a batch have returned.
pub(super) struct SlotRun {
    pub(super) results: Vec<SlotResult>,
    /// The input of the next batch, if it is planned ahead.
    pub(super) next_scan: Scan,
    /// Excludes the time of that scan.
    pub(super) slot_time: Duration,
}

impl<S: RegisterStore, X: SlotExecutor, P: Probe> Engine<S, X, P> {
    /// Runs the slots of `plan`. Meanwhile, it merges their deltas and, if it `plans_ahead`, scans the input of the
    /// next batch.
    pub(super) async fn run_slots(&mut self, plan: &Plan, plans_ahead: bool) -> Result<SlotRun, EngineError> {
        let started = Instant::now();
        let next_position = self.protocol.planned_position();
        let mut work = self.batch_work(plan);
        let planned_work = work.clone();
        let deduplication = Deduplication::new(&self.setup.job, &self.sink, self.setup.disk, &work.tasks);
        let early_merge = EarlyMerge::subscribe(&mut work, self.shards.take(), deduplication);

        let limits = self.scan_limits();
        let skipped_scan = self.assume_no_input();
        let enumerator = &mut self.enumerator;
        let conditions = &self.conditions;
        let slots_done = CancellationToken::new();
        let scanning = async {
            let scan = if plan.end_of_input {
                Scan::default()
            } else if plans_ahead {
                enumerator.scan(&next_position, limits, conditions).await?
            } else {
                skipped_scan
            };
            slots_done.run_until_cancelled(Box::pin(enumerator.watch_availability(conditions))).await;
            conditions.set_stall(StallReason::Source, scan.stall_reason.as_deref());
            Ok::<_, SourceError>(scan)
        };

        let slots = &mut self.setup.slots;
        let driver_slot = &mut self.planner.driver_slot;
        let probe = &self.setup.probe;
        let executing = Box::pin(async move {
            let Some(result) = driver_slot.run(&work.tasks, started).await else {
                return slots.run(work, conditions).await;
            };
            let reached = probe.reach(Point::MidSlots, work.batch).await;
            reached.map(|()| vec![result]).map_err(|stopped| SlotFailure::transient(stopped.to_string()))
        });

        let merging = Box::pin(early_merge.run(conditions));
        let running = async {
            let (results, merged) = tokio::join!(executing, merging);
            slots_done.cancel();
            (results, merged, started.elapsed())
        };

        let expects_screening = self.setup.job.sink.has(SinkCapability::RowLimits)
            && has_frequent_batches(&self.setup.job)
            && !self.protocol.committed.outputs.is_empty();
        let publisher = &mut self.publisher;
        let preparing = async {
            if expects_screening {
                conditions.begin_stall(StallReason::Sink);
                publisher.prefetch_limits().await;
                conditions.set_stall(StallReason::Sink, None);
            }
        };

        let writer = RegisterWriter { store: &self.setup.store, job: &self.setup.job, disk: self.setup.disk };
        let storing = Box::pin(async {
            let is_overdue = self.protocol.has_unstored_plan()
                && slots_done.run_until_cancelled(sleep(MAX_UNSTORED_TIME)).await.is_some();
            if !is_overdue {
                return None;
            }

            let mut next = self.protocol.propose();
            conditions.describe_in(&mut next.sections_mut().status);
            Some(Box::pin(writer.write(next)).await)
        });

        let (scan, (results, merged, slot_time), (), stored) =
            tokio::join!(scanning, running, preparing, storing);
        // Even the write that records an error needs the new version.
        if let Some((response, _)) = stored.transpose()? {
            self.protocol.on_response(response)?;
        }

        // If merging has failed, so have the slots that waited for it.
        let merged = merged?;
        let mut results = match results {
            Ok(results) => results,
            Err(failure) => Box::pin(self.rerun_with_moved_files(plan, &planned_work, failure)).await?,
        };

        // A delta that is already in the state must not be merged again.
        if let Some(merged) = merged {
            self.shards = Some(Box::pin(merged.finish(&mut results, &self.conditions)).await?);
        }
        Ok(SlotRun { results, next_scan: scan?, slot_time })
    }

    /// Must precede the next scan, which changes the file index.
    fn batch_work(&self, plan: &Plan) -> BatchWork {
        let Sections { definition, time, schema, tables, .. } = &self.protocol.sections;
        let plan_hash = plan.hash();
        let steady_time_ms = self.find_steady_time(plan);
        let late_room = time.stamp.unwrap_or_default().late_room;
        let versions = &tables.table_versions;
        let job = &self.setup.job;
        let silent_disks = job.source.receiver().map(|_| WalClient::of(job).list_suspects());

        let task = |(slot, ranges): (usize, &Vec<Range>)| SlotTask {
            generation: self.setup.generation,
            batch: plan.batch,
            plan_hash: plan_hash.clone(),
            slot: u32::try_from(slot).unwrap_or(u32::MAX),
            ranges: ranges.clone(),
            batch_time_ms: Some(plan.batch_time_ms),
            steady_time_ms: Some(steady_time_ms),
            clock_ms: time.stamp.map(|stamp| stamp.steady_ms.max(plan.batch_time_ms)),
            max_late_bytes: self.setup.job.find_late_bound().map(|_| late_room),
            watermark_ms: self.protocol.committed.watermark_ms,
            legacy: definition.legacy,
            rules: definition.rules,
            revisions: definition.revisions.select(plan.batch),
            local_history: LocalHistory::select(&self.setup.job.source, &time.local_marks, plan, slot),
            silent_disks: silent_disks.clone().unwrap_or_default(),
            tables: schema.absences.list_tables(),
            table_files: versions
                .iter()
                .map(|(name, version)| (name.clone(), version.files.clone()))
                .collect(),
            stamps_changes: self.setup.job.stamps_changes(),
            max_embedded_bytes: self.find_max_embedded_bytes(plan),
            heads: ranges.iter().map(|range| self.enumerator.files()?.head(&range.file)).collect(),
            access_points: self
                .enumerator
                .files()
                .map(|files| files.access_points.select(ranges))
                .unwrap_or_default(),
            ..SlotTask::default()
        };
        BatchWork {
            batch: plan.batch,
            has_backlog: self.planner.last_scan.as_ref().is_some_and(|scan| scan.has_backlog),
            is_parallel: self.is_parallel(plan),
            tasks: plan.slots.iter().enumerate().map(task).collect(),
            early_results: EarlyResults::default(),
        }
    }
}
