//! Session windows: per key, runs of records that are less than a gap apart.
//!
//! Sessions are stored in [`Groups`] like fixed windows, so state has a single format. A record can merge two sessions,
//! so the sessions of a key must be adjacent, and they are sorted by key first: `window_start` is always 0, the session
//! start is appended to the keys, and the time of the last record is appended to the accumulators.
//!
//! A session closes when the watermark is a full gap past its last record, and records older than the watermark are
//! dropped. So a later record never touches an emitted session, and replaying all deltas since the last base yields the
//! same sessions.

use std::ops::Bound::{Excluded, Unbounded};

use super::accumulate::{Accumulator, Overflow};
use super::groups::{GroupKey, Groups, merge_results};
use crate::value::Value;

/// Session windows that end after `gap_ms` without a record.
#[derive(Clone, Copy)]
pub(super) struct Sessions {
    pub(super) gap_ms: i64,
}

impl Sessions {
    /// Adds the accumulators of one record.
    pub(super) fn add(
        self,
        groups: &mut Groups,
        mut keys: Vec<Value>,
        event_ms: i64,
        mut results: Vec<Accumulator>,
    ) -> Result<(), Overflow> {
        keys.push(Value::Time(event_ms));
        results.push(Accumulator::Max(Value::Time(event_ms)));
        self.join(groups, GroupKey { window_start: 0, keys }, results)
    }

    /// Inserts a session and merges it with those it overlaps. Sessions may arrive in any order.
    pub(super) fn join(
        self,
        groups: &mut Groups,
        mut key: GroupKey,
        mut results: Vec<Accumulator>,
    ) -> Result<(), Overflow> {
        while let Some(near) = self.touching(groups, &key, &results) {
            let Some(other) = groups.remove(&near) else { break };
            merge_results(&mut results, &other)?;
            key = key.min(near);
        }
        groups.insert(key, results);
        Ok(())
    }

    /// Removes and returns the sessions that are complete at `watermark_ms`.
    pub(super) fn close(self, groups: &mut Groups, watermark_ms: i64) -> Groups {
        groups.extract_if(.., |key, results| self.span(key, results).1 <= watermark_ms).collect()
    }

    /// Returns a session's start and end. It ends one gap after its last record.
    pub(super) fn span(self, key: &GroupKey, results: &[Accumulator]) -> (i64, i64) {
        let start = start(key);
        let last = match results.last() {
            Some(Accumulator::Max(Value::Time(last))) => *last,
            _ => start,
        };
        (start, last.saturating_add(self.gap_ms))
    }

    /// Returns a session with the same keys that is less than the gap away. Only the two neighbors can qualify.
    fn touching(self, groups: &Groups, key: &GroupKey, results: &[Accumulator]) -> Option<GroupKey> {
        let same_keys = |other: &GroupKey| {
            other.keys.split_last().map(|(_, keys)| keys) == key.keys.split_last().map(|(_, keys)| keys)
        };
        let (start_ms, end_ms) = self.span(key, results);
        let before = groups.range(..=key).next_back();
        let before = before.filter(|(k, r)| same_keys(k) && self.span(k, r).1 > start_ms);
        let after = || groups.range((Excluded(key), Unbounded)).next();
        let near = before.or_else(|| after().filter(|(k, _)| same_keys(k) && start(k) < end_ms));
        near.map(|(key, _)| key.clone())
    }
}

fn start(key: &GroupKey) -> i64 {
    match key.keys.last() {
        Some(Value::Time(start)) => *start,
        _ => key.window_start,
    }
}
