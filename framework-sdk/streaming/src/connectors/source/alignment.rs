//! Watermark alignment: how a source catches up on several ordered splits, which are files, partitions or WALs.
//!
//! A split with unread input has an entry in the position that is not `done`. Its `event_ms` is the time that the split
//! has reached: the latest confirmed one or, if it has not been started, that of its first records. The watermark waits
//! for the smallest of these times, so no backlog is late. The entries are part of the plan, so every attempt at a
//! batch ends with the same watermark. For splits without unread input, see [`crate::operators::watermark`].
//!
//! The split that is furthest behind is read first. Otherwise the others would open windows that cannot close yet.

use crate::language::job::{Correction, Job, Source};

/// Number of records at the start of a split from which its first time is taken.
pub(super) const PEEKED_RECORDS: u64 = 16;
/// A split that has only bad records up to here is read without knowing its time.
pub(super) const MAX_PEEKED_RECORDS: u64 = 1024;

/// Returns whether the job reads its splits in the order of their event times.
pub(crate) fn aligns_splits(job: &Job) -> bool {
    job.uses_watermark() && job.rules.applies(Correction::FileBacklog)
}

/// Returns whether a slot would accept this event time. One far in the future says nothing about the next record.
pub(super) fn is_plausible(source: &Source, event_ms: i64, now_ms: i64) -> bool {
    let ahead_ms = u128::from(event_ms.abs_diff(now_ms));
    event_ms <= now_ms || source.event_time.as_ref().is_none_or(|time| ahead_ms <= time.max_ahead.as_millis())
}

/// The time up to which partitions are read first. Unlike files, they are read in parallel, so a batch has several.
#[derive(Clone, Copy, Debug)]
pub(super) struct Horizon(Option<i64>);

impl Horizon {
    pub(super) const UNLIMITED: Self = Self(Some(i64::MAX));

    pub(super) fn is_passed(self, reached_ms: Option<i64>) -> bool {
        reached_ms > self.0
    }
}

/// Keeps the horizon two batches ahead of the slowest partition. It adapts to any density, and stores nothing.
pub(super) struct PartitionAligner {
    /// Partitions this far apart keep no window open that the watermark would not.
    delay_ms: i64,
    /// The time of the slowest partition at the last scan.
    slowest_ms: Option<i64>,
}

impl PartitionAligner {
    /// Returns `None` for a job that does not align its splits.
    pub(super) fn new(job: &Job) -> Option<Self> {
        let delay = job.source.event_time.as_ref()?.watermark_delay;
        let delay_ms = i64::try_from(delay.as_millis()).unwrap_or(i64::MAX);
        aligns_splits(job).then_some(Self { delay_ms, slowest_ms: None })
    }

    /// Returns the horizon of a scan, given the times that the partitions with a backlog have `reached`.
    pub(super) fn advance(&mut self, reached: impl Iterator<Item = Option<i64>>) -> Horizon {
        let slowest_ms = reached.min().flatten();
        let previous_ms = std::mem::replace(&mut self.slowest_ms, slowest_ms);
        let Some(slowest_ms) = slowest_ms else { return Horizon(None) };
        let Some(previous_ms) = previous_ms else { return Horizon::UNLIMITED };

        let step_ms = slowest_ms.saturating_sub(previous_ms).max(0);
        Horizon(Some(slowest_ms.saturating_add(step_ms.saturating_mul(2)).saturating_add(self.delay_ms)))
    }
}
