//! Shortcuts for frequent, small batches, whose latency consists mostly of durable writes.
//!
//! | Shortcut | Saves | After a crash before the commit |
//! |---|---|---|
//! | The batch is one slot | A file, or a request to a webhook, for each other slot | As with any batch |
//! | The plan is not stored | One of two register writes | The successor plans the batch again, with any new input |
//! | The output is embedded in the register | A file on each master | No trace of the output is left |

use std::time::Duration;

use super::Engine;
use crate::connectors::source::Scan;
use crate::language::job::{OnBadRecord, Operator};
use crate::runtime::batch::schedule::has_frequent_batches;
use crate::storage::register::Plan;

/// A batch of up to this many records and bytes is not divided.
const MAX_UNDIVIDED_RECORDS: usize = 100;
const MAX_UNDIVIDED_BYTES: usize = 1 << 20;
/// After a slower batch, a job whose single records may take long divides its batches again.
const QUICK_BATCH_MS: u64 = 50;
/// A batch with fewer records is slow only on a loaded host, unless single records may take long.
const MIN_PARALLEL_RECORDS: u64 = 1000;
/// A plan is stored after all if its slots take longer. It tells a successor that its records exist, even if their WALs
/// are lost, and a savepoint that the last batch is published.
pub(super) const MAX_UNSTORED_TIME: Duration = Duration::from_secs(1);
/// Total size of the output that one commit may hold. It bounds the growth of the masters' log.
const MAX_EMBEDDED_BYTES: usize = 4 << 10;
/// The list of more parts could leave no room for their content in the register.
const MAX_EMBEDDED_PARTS: usize = 8;

impl<S, X, P> Engine<S, X, P> {
    /// Returns the maximum number of slots for the input of `scan`.
    pub(super) fn count_slots(&self, scan: &Scan) -> u32 {
        let job = &self.setup.job;
        let records: usize = scan.chunks.iter().map(|chunk| chunk.ends.len()).sum();
        let bytes: usize = scan.chunks.iter().filter_map(|chunk| chunk.ends.last()).sum();
        let is_small = records <= MAX_UNDIVIDED_RECORDS && bytes <= MAX_UNDIVIDED_BYTES && !scan.has_backlog;

        // Other jobs are slow only on a loaded cluster, to which more slots would add load.
        let is_slow = job.operators.iter().any(Operator::can_expand)
            && self.protocol.sections.status.stats.last().is_some_and(|stats| stats.ms > QUICK_BATCH_MS);
        if is_small && !is_slow && (has_frequent_batches(job) || job.saves_requests()) {
            1
        } else {
            job.slots
        }
    }

    /// Returns whether more executors could shorten the batch of `plan`.
    pub(super) fn is_parallel(&self, plan: &Plan) -> bool {
        let has_slow_records = self.setup.job.operators.iter().any(Operator::can_expand);
        plan.slots.len() > 1 && (has_slow_records || plan.records >= MIN_PARALLEL_RECORDS)
    }

    /// Returns whether `plan` must be durable before its slots run. If not, all that they leave behind has a unique
    /// name, and counts only if the commit lists it.
    pub(super) fn must_store_plan(&self, plan: &Plan, scan: &Scan) -> bool {
        let job = &self.setup.job;

        // Dead letters precede the commit, so a repeated batch must have the same records.
        let has_dead_letters =
            job.source.on_bad_record == OnBadRecord::DeadLetter || job.keeps_late_records();
        // The first plan fixes where the job starts, and shows that the staged files are its own.
        let is_first = self.protocol.committed.batch == 0;
        let is_urgent = has_frequent_batches(job) && plan.records > 0 && !scan.has_backlog;
        has_dead_letters || is_first || !is_urgent
    }

    /// Returns how much output each slot of `plan` may return instead of writing it to the masters' checkpoint store.
    pub(super) fn find_max_embedded_bytes(&self, plan: &Plan) -> usize {
        let job = &self.setup.job;
        let parts = plan.slots.len().max(1);

        // A job with keyed state writes files in any case.
        let embeds = has_frequent_batches(job) && !job.has_keyed_state() && parts <= MAX_EMBEDDED_PARTS;
        if embeds { MAX_EMBEDDED_BYTES / parts } else { 0 }
    }
}
