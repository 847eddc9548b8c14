//! Deduplication: drops a row if one with the same key, less than `within` away in time, was kept before it.
//!
//! A row that is `within` or more behind the watermark is late. A key is remembered until it can match only late rows,
//! so the result for all other rows does not depend on how the input is cut into batches.

use std::collections::BTreeSet;

use super::pipeline::locate_precisely;
use crate::language::job::Job;
use crate::language::value::Value;

/// The postcard encoding of a kept row's key values, which is smaller than the values, and the row's time.
pub(crate) type SeenKey = (Box<[u8]>, i64);

/// The state of a deduplication.
pub(crate) type SeenKeys = BTreeSet<SeenKey>;

/// The compiled deduplication of a job.
#[derive(Clone)]
pub(crate) struct Deduplicator {
    keys: Vec<usize>,
    /// The number of columns in a row, without those that the pipeline appends.
    pub(super) width: usize,
    within_ms: Option<i64>,
    has_event_time: bool,
}

impl Deduplicator {
    /// Returns `None` for a job without deduplication.
    pub(super) fn new(job: &Job) -> Option<Self> {
        let spec = job.deduplicate.as_ref()?;
        let columns = job.pipeline_columns();
        let precise_inputs = job.list_precise_inputs();
        let keys = spec.keys.iter().map(|key| locate_precisely(&columns, &precise_inputs, key)).collect();
        Some(Self {
            keys,
            width: columns.len(),
            within_ms: spec.within_ms,
            has_event_time: job.source.event_time.is_some(),
        })
    }

    pub(crate) fn key_of(&self, row: &[Value], time_ms: i64) -> SeenKey {
        let values: Vec<_> = self.keys.iter().map(|index| row[*index].to_match_key()).collect();
        let bytes = postcard::to_extend(&values, Vec::with_capacity(64)).expect("values always serialize");
        (bytes.as_slice().into(), time_ms)
    }

    /// Returns whether the row with this key is a duplicate of one in `seen`. Only its two neighbors can qualify.
    pub(crate) fn is_duplicate(&self, seen: &SeenKeys, key: &SeenKey) -> bool {
        let is_match = |(values, time_ms): &SeenKey| {
            *values == key.0
                && self.within_ms.is_none_or(|within| time_ms.abs_diff(key.1) < within.unsigned_abs())
        };
        seen.range::<SeenKey, _>(key..).next().is_some_and(is_match)
            || seen.range::<SeenKey, _>(..key).next_back().is_some_and(is_match)
    }

    pub(super) fn is_late(&self, time_ms: i64, watermark_ms: i64) -> bool {
        self.expiry_of(time_ms) <= watermark_ms
    }

    /// Forgets the keys that no row can match after `watermark_ms`.
    pub(crate) fn expire(&self, seen: &mut SeenKeys, watermark_ms: i64) {
        seen.retain(|(_, time_ms)| {
            let expiry_ms = self.expiry_of(*time_ms);
            // Only event times can be behind the watermark.
            if self.has_event_time {
                !self.is_late(expiry_ms, watermark_ms)
            } else {
                expiry_ms > watermark_ms
            }
        });
    }

    fn expiry_of(&self, time_ms: i64) -> i64 {
        self.within_ms.map_or(i64::MAX, |within| time_ms.saturating_add(within))
    }
}
