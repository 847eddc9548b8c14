//! Session windows: per key, runs of records that are less than a gap apart.
//!
//! Sessions are stored in [`KeyedState`] like fixed windows, so state has a single format. A record can merge two
//! sessions, so the sessions of a key must be adjacent, and they are sorted by key first: `window_start` is always 0,
//! the session start is appended to the keys, and the time of the last record is appended to the accumulators.
//!
//! A session closes when the watermark is a full gap past its last record, and records older than the watermark are
//! dropped. So a later record never touches an emitted session, and replaying all deltas since the last base yields the
//! same sessions.

use std::ops::Bound::{Excluded, Unbounded};

use super::accumulate::{Accumulator, Overflow};
use super::aggregate::{GroupKey, KeyedState, merge_accumulators};
use crate::value::Value;

/// Session windows that end after `gap_ms` without a record.
#[derive(Clone, Copy)]
pub(super) struct SessionWindows {
    pub(super) gap_ms: i64,
}

impl SessionWindows {
    /// Adds the accumulators of one record.
    pub(super) fn add(
        self,
        groups: &mut KeyedState,
        mut keys: Vec<Value>,
        event_ms: i64,
        mut accumulators: Vec<Accumulator>,
    ) -> Result<(), Overflow> {
        keys.push(Value::Time(event_ms));
        accumulators.push(Accumulator::Max(Value::Time(event_ms)));
        self.merge(groups, GroupKey { window_start: 0, keys }, accumulators)
    }

    /// Inserts a session and merges it with those it overlaps. Sessions may arrive in any order of time.
    pub(super) fn merge(
        self,
        groups: &mut KeyedState,
        mut key: GroupKey,
        mut accumulators: Vec<Accumulator>,
    ) -> Result<(), Overflow> {
        while let Some(neighbor) = self.find_overlapping(groups, &key, &accumulators) {
            let Some(mut earlier) = groups.remove(&neighbor) else { break };
            merge_accumulators(&mut earlier, &accumulators)?;
            accumulators = earlier;
            key = key.min(neighbor);
        }
        groups.insert(key, accumulators);
        Ok(())
    }

    /// Removes and returns the sessions that are complete at `watermark_ms`.
    pub(super) fn close(self, groups: &mut KeyedState, watermark_ms: i64) -> KeyedState {
        groups.extract_if(.., |key, accumulators| self.span(key, accumulators).1 <= watermark_ms).collect()
    }

    /// Returns a session's start and end. It ends one gap after its last record.
    pub(super) fn span(self, key: &GroupKey, accumulators: &[Accumulator]) -> (i64, i64) {
        let start = session_start(key);
        let last = match accumulators.last() {
            Some(Accumulator::Max(Value::Time(last))) => *last,
            _ => start,
        };
        (start, last.saturating_add(self.gap_ms))
    }

    /// Returns a session with the same keys that is less than the gap away. Only the two neighbors can qualify.
    fn find_overlapping(
        self,
        groups: &KeyedState,
        key: &GroupKey,
        accumulators: &[Accumulator],
    ) -> Option<GroupKey> {
        let same_keys = |other: &GroupKey| {
            other.keys.split_last().map(|(_, keys)| keys) == key.keys.split_last().map(|(_, keys)| keys)
        };
        let (start_ms, end_ms) = self.span(key, accumulators);
        let before = groups.range(..=key).next_back();
        let before = before.filter(|(k, r)| same_keys(k) && self.span(k, r).1 > start_ms);
        let after = || groups.range((Excluded(key), Unbounded)).next();
        let neighbor = before.or_else(|| after().filter(|(k, _)| same_keys(k) && session_start(k) < end_ms));
        neighbor.map(|(key, _)| key.clone())
    }
}

fn session_start(key: &GroupKey) -> i64 {
    match key.keys.last() {
        Some(Value::Time(start)) => *start,
        _ => key.window_start,
    }
}
