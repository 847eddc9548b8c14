//! Watermark alignment: how a source catches up on several ordered splits, which are files, partitions or WALs.
//!
//! A split with unread input has an entry in the position that is not `done`. Its `event_ms` is the time that the split
//! has reached: the latest one read from it or, if it has not been started, that of its first records. The watermark
//! follows the smallest of these times, so no backlog is late, and a split without unread input holds nothing. The
//! entries are part of the plan, so every attempt at a batch ends with the same watermark.
//!
//! The split that is furthest behind is read first. Otherwise the others would open windows that cannot close yet.

use crate::language::job::{Job, Rules, Source};

/// Number of records at the start of a split from which its first time is taken.
pub(super) const PEEKED_RECORDS: u64 = 16;
/// A split that has only bad records up to here is read without knowing its time.
pub(super) const MAX_PEEKED_RECORDS: u64 = 1024;

/// Returns whether the job reads its splits in the order of their event times.
pub(crate) fn aligns_splits(job: &Job) -> bool {
    job.uses_watermark() && job.rules >= Rules::V3
}

/// Returns whether a slot would accept this event time. One far in the future says nothing about the next record.
pub(super) fn is_plausible(source: &Source, event_ms: i64, now_ms: i64) -> bool {
    let ahead_ms = u128::from(event_ms.abs_diff(now_ms));
    event_ms <= now_ms || source.event_time.as_ref().is_none_or(|time| ahead_ms <= time.max_ahead.as_millis())
}
