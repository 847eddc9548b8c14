//! Keyed state in memory: the groups and the seen keys of a job, divided into shards by the hash of the key.
//!
//! `storage/state/` fills it from files and writes it back.
//!
//! While a job *withholds* its rows, no group is emitted, closed or expired. Expiry is stored as sessions, so their gap
//! is then endless, which gives each key one group.

pub(crate) mod parallel;
mod sliding;

use super::groups::PaneQueues;
use super::{
    Aggregator, GroupId, GroupLayout, GroupTable, Overflow, SeenKey, SeenKeys, StatefulOperators,
    StoredGroup, merge_sorted,
};
use crate::language::value::Value;

/// The content of a shard.
pub(crate) struct ShardContent {
    pub(crate) groups: GroupTable,
    pub(crate) seen: SeenKeys,
}

impl ShardContent {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.seen.is_empty()
    }
}

/// The delta that the driver builds while it deduplicates a batch.
#[derive(Default)]
pub(crate) struct PendingDelta {
    pub(crate) groups: Option<GroupTable>,
    pub(crate) seen: SeenKeys,
}

/// What deduplication did with a row.
pub(crate) enum RowOutcome<'a> {
    Duplicate,
    Aggregated,
    /// The row is new and the job does not aggregate, so the caller emits these values.
    Output(&'a [Value]),
}

/// The keyed state of a job. After an error it is invalid.
pub(crate) struct KeyedState {
    operators: StatefulOperators,
    shards: Vec<ShardContent>,
    /// Empty in a job without panes.
    pane_queues: PaneQueues,
    /// The watermark that the state was last advanced to.
    watermark_ms: Option<i64>,
}

impl KeyedState {
    pub(crate) fn new(
        operators: StatefulOperators,
        shard_count: usize,
        watermark_ms: Option<i64>,
    ) -> Result<Self, Overflow> {
        let shards = (0..shard_count)
            .map(|_| ShardContent { groups: operators.new_table(), seen: SeenKeys::new() })
            .collect();
        let withholds_rows = operators.withholds_rows;
        let mut state = Self { operators, shards, pane_queues: PaneQueues::default(), watermark_ms };
        state.set_withholding(withholds_rows)?;
        Ok(state)
    }

    /// Starts or stops withholding rows. Returns whether deltas are merged differently from now on.
    pub(crate) fn set_withholding(&mut self, withholds_rows: bool) -> Result<bool, Overflow> {
        self.operators.withholds_rows = withholds_rows;
        let Some(expiry_ms) = self.operators.aggregator.as_ref().and_then(Aggregator::expiry_ms) else {
            return Ok(false);
        };

        for shard in &mut self.shards {
            shard.groups.set_session_gap(if withholds_rows { i64::MAX } else { expiry_ms })?;
        }
        Ok(true)
    }

    /// Passes the rows of all groups to `emit` in output order, and returns the number of their windows. At the end of
    /// the input, an aggregate without keys and windows has a row even if it had no record.
    pub(crate) fn emit_all<E>(
        &mut self,
        end_of_input: bool,
        emit: impl FnMut(&[Value]) -> Result<(), E>,
        to_error: fn(Overflow) -> E,
    ) -> Result<u64, E> {
        if end_of_input
            && self.operators.aggregator.as_ref().is_some_and(Aggregator::has_sole_group)
            && self.shards.iter().all(|shard| shard.groups.is_empty())
        {
            self.shards[0].groups.open_sole_group().map_err(to_error)?;
        }

        let mut ids: Vec<_> = self.shards.iter().map(|shard| shard.groups.list_ids()).collect();
        let windows = self.emit_sorted(&mut ids, emit, to_error)?;
        Ok(if self.is_running() { 0 } else { windows })
    }

    pub(crate) fn operators(&self) -> &StatefulOperators {
        &self.operators
    }

    pub(crate) fn shards(&self) -> &[ShardContent] {
        &self.shards
    }

    pub(crate) fn layout(&self) -> &GroupLayout {
        self.shards[0].groups.layout()
    }

    /// Merges groups that are already divided by shard. `groups` estimates their number.
    pub(crate) fn merge(
        &mut self,
        parts: &[Vec<StoredGroup<'_>>],
        groups: usize,
        tracks_updates: bool,
    ) -> Result<(), Overflow> {
        let layout = self.shards[0].groups.layout();
        if layout.has_panes {
            parts.iter().try_for_each(|part| self.pane_queues.merge(layout, part))?;
        }

        let shards = self.shards.iter_mut().zip(parts);
        let results = parallel::map(shards, groups, |(shard, part)| shard.groups.merge(part, tracks_updates));
        results.into_iter().collect()
    }

    /// Adds a key whose [`hash_seen_key`] is `hash`.
    pub(crate) fn insert_seen(&mut self, hash: u32, key: SeenKey) {
        let index = self.shard_of(hash);
        self.shards[index].seen.insert(key);
    }

    /// Records a row in `delta`, unless the state or `delta` already has its key. `time` is as for
    /// [`Aggregator::observe`].
    #[inline]
    pub(crate) fn deduplicate<'a>(
        &self,
        row: &'a [Value],
        time: i64,
        delta: &mut PendingDelta,
    ) -> Result<RowOutcome<'a>, Overflow> {
        let deduplicator =
            self.operators.deduplicator.as_ref().expect("only deduplicating jobs have row files");
        let time_ms =
            self.operators.aggregator.as_ref().map_or(time, |aggregator| aggregator.to_millis(time));
        let key = deduplicator.key_of(row, time_ms);
        let shard = &self.shards[self.shard_of(hash_seen_key(&key))];
        if deduplicator.is_duplicate(&shard.seen, &key) || deduplicator.is_duplicate(&delta.seen, &key) {
            return Ok(RowOutcome::Duplicate);
        }
        delta.seen.insert(key);

        let Some(aggregator) = &self.operators.aggregator else {
            return Ok(RowOutcome::Output(&row[..deduplicator.width]));
        };
        let groups = delta.groups.get_or_insert_with(|| aggregator.new_table());
        // The slot has already removed the late rows.
        aggregator.observe(groups, row, time, self.watermark_ms)?;
        Ok(RowOutcome::Aggregated)
    }

    /// Removes the state that has ended at the watermark, and returns the number of windows closed. Passes their rows
    /// to `emit` in output order, or for a running aggregate, the rows of the keys updated since the last call.
    pub(crate) fn advance<E>(
        &mut self,
        watermark_ms: Option<i64>,
        emit: impl FnMut(&[Value]) -> Result<(), E>,
        to_error: fn(Overflow) -> E,
    ) -> Result<u64, E> {
        if self.is_running() {
            let mut updated: Vec<_> =
                self.shards.iter_mut().map(|shard| shard.groups.take_updated()).collect();
            self.emit_sorted(&mut updated, emit, to_error)?;
            // A running aggregate was emitted when it was last updated, so it expires without a row.
            self.expire(watermark_ms);
            return Ok(0);
        }

        if self.layout().has_panes {
            let windows = self.close_sliding_windows(watermark_ms.unwrap_or(i64::MIN), emit, to_error)?;
            let closed = self.take_closed(watermark_ms);
            self.remove(&closed);
            return Ok(windows);
        }

        let mut closed = self.take_closed(watermark_ms);
        let windows = self.emit_sorted(&mut closed, emit, to_error)?;
        self.remove(&closed);
        Ok(windows)
    }

    /// Removes the state that has ended at the watermark, without output.
    pub(crate) fn expire(&mut self, watermark_ms: Option<i64>) {
        self.pane_queues = PaneQueues::default();
        let closed = self.take_closed(watermark_ms);
        self.remove(&closed);
    }

    /// Returns the latest end, up to `at_most_ms`, of an open window.
    pub(crate) fn latest_window_end(&self, at_most_ms: i64) -> Option<i64> {
        if self.is_running() {
            return None;
        }

        let aggregator = self.operators.aggregator.as_ref()?;
        let cutoff_ms = aggregator.find_cutoff(at_most_ms)?;
        let find_latest_end = |cutoff_ms| {
            let latest_ms =
                self.shards.iter().filter_map(|shard| shard.groups.find_latest(cutoff_ms)).max()?;
            Some(aggregator.end_of(latest_ms))
        };
        if !self.layout().has_panes {
            return find_latest_end(cutoff_ms);
        }

        // A pane is in windows that end before it does.
        let limit_ms = aggregator.end_of(cutoff_ms);
        if Some(limit_ms) <= self.watermark_ms {
            return None;
        }
        Some(find_latest_end(limit_ms.saturating_sub(1))?.min(limit_ms))
    }

    pub(crate) fn find_cutoff(&self) -> Option<i64> {
        if self.operators.withholds_rows {
            return None;
        }
        self.operators.aggregator.as_ref()?.find_cutoff(self.watermark_ms?)
    }

    pub(crate) fn is_running(&self) -> bool {
        self.operators.aggregator.as_ref().is_some_and(|aggregator| aggregator.is_running())
    }

    pub(crate) fn shard_of(&self, hash: u32) -> usize {
        hash as usize % self.shards.len()
    }

    /// Sets the watermark, forgets expired seen keys, and returns the groups of each shard that have ended.
    fn take_closed(&mut self, watermark_ms: Option<i64>) -> Vec<Vec<GroupId>> {
        self.watermark_ms = watermark_ms;
        if let Some(deduplicator) = &self.operators.deduplicator
            && let Some(watermark_ms) = watermark_ms
        {
            for shard in &mut self.shards {
                deduplicator.expire(&mut shard.seen, watermark_ms);
            }
        }

        let Some(cutoff_ms) = self.find_cutoff() else { return Vec::new() };
        self.shards.iter_mut().map(|shard| shard.groups.take_closed(cutoff_ms)).collect()
    }

    fn remove(&mut self, ids: &[Vec<GroupId>]) {
        let groups = ids.iter().map(Vec::len).sum();
        parallel::map(self.shards.iter_mut().zip(ids), groups, |(shard, ids)| shard.groups.remove(ids));
    }

    /// Emits these groups of each shard, and returns the number of their windows.
    fn emit_sorted<E>(
        &self,
        ids: &mut [Vec<GroupId>],
        mut emit: impl FnMut(&[Value]) -> Result<(), E>,
        to_error: fn(Overflow) -> E,
    ) -> Result<u64, E> {
        let Some(aggregator) = &self.operators.aggregator else { return Ok(0) };
        let groups = ids.iter().map(Vec::len).sum();
        let runs = parallel::map(self.shards.iter().zip(ids), groups, |(shard, ids)| {
            shard.groups.sort(ids);
            (&shard.groups, ids.as_slice())
        });

        let layout = self.layout();
        let mut row = Vec::new();
        let mut windows = 0;
        let mut previous_start_ms = None;
        for group in merge_sorted(runs) {
            // Every session is a window of its own.
            if layout.has_sessions || previous_start_ms != Some(group.start_ms) {
                windows += 1;
            }
            previous_start_ms = Some(group.start_ms);

            aggregator.emit_group(layout, &group, &mut row, &mut emit, to_error)?;
        }
        Ok(windows)
    }
}

/// Returns the hash that shards a seen key. This is part of the state format.
pub(crate) fn hash_seen_key(key: &SeenKey) -> u32 {
    crc32fast::hash(&key.0)
}

/// Returns the hash function that shards packed keys of `values` values: the CRC-32 of their postcard encoding as a
/// sequence. This is part of the state format.
pub(crate) fn shard_hasher(values: usize) -> impl Fn(&[u8]) -> u32 {
    let mut prefix = crc32fast::Hasher::new();
    prefix.update(&postcard::to_extend(&values, Vec::new()).expect("integers always serialize"));
    move |key| {
        let mut crc = prefix.clone();
        crc.update(key);
        crc.finalize()
    }
}
