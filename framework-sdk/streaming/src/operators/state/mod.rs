//! Keyed state in memory: the groups and the seen keys of a job, divided into shards by the hash of the key.
//!
//! `storage/state/` fills it from files and writes it back.
//!
//! While a job *withholds* its rows, no group is emitted, closed or expired. Expiry is stored as sessions, so their gap
//! is then endless, which gives each key one group.

mod leaderboards;
pub(crate) mod parallel;
mod sliding;

use std::collections::BTreeSet;

use self::leaderboards::Leaderboards;
use super::groups::PaneQueues;
use super::{
    Aggregator, Deduplicator, Duplicates, GroupId, GroupLayout, GroupTable, NumberedKey, Overflow, SeenKey,
    SeenKeys, StatefulOperators, StoredGroup, merge_sorted,
};
use crate::language::value::Value;

/// Number of seen keys that are divided among the shards and added in one step.
const STEP_KEYS: usize = if cfg!(test) { 1 << 4 } else { 1 << 15 };

pub(crate) struct ShardContent {
    pub(crate) groups: GroupTable,
    pub(crate) seen: SeenKeys,
}

impl ShardContent {
    pub(crate) fn is_empty(&self) -> bool {
        self.groups.is_empty() && self.seen.is_empty()
    }

    /// Returns an estimate of the bytes of the groups and keys. It may scan all groups.
    pub(crate) fn measure_memory(&self) -> usize {
        self.groups.memory_bytes() + self.seen.key_bytes()
    }
}

/// The keyed state of a job. After an error it is invalid.
pub(crate) struct KeyedState {
    operators: StatefulOperators,
    shards: Vec<ShardContent>,
    /// Empty in a job without panes.
    pane_queues: PaneQueues,
    /// Empty unless the job ranks groups while they change.
    leaderboards: Leaderboards,
    /// The watermark that the state was last advanced to.
    watermark_ms: Option<i64>,
}

impl KeyedState {
    pub(crate) fn new(
        operators: StatefulOperators,
        shard_count: usize,
        watermark_ms: Option<i64>,
    ) -> Result<Self, Overflow> {
        let new_seen = || operators.deduplicator.as_ref().map(Deduplicator::new_table).unwrap_or_default();
        let shards = (0..shard_count)
            .map(|_| ShardContent { groups: operators.new_table(), seen: new_seen() })
            .collect();
        let withholds_rows = operators.withholds_rows;
        let mut state = Self {
            operators,
            shards,
            pane_queues: PaneQueues::default(),
            leaderboards: Leaderboards::default(),
            watermark_ms,
        };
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

    /// Makes the next [`Self::advance`] emit every group, if it emits updates. Withheld rows are all emitted anyway.
    pub(crate) fn mark_all_updated(&mut self) {
        if self.tracks_updates() {
            self.shards.iter_mut().for_each(|shard| shard.groups.mark_all_updated());
        }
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

    /// Adds those of the stored `keys` whose shard hash is needed. Returns `None` if a key is invalid.
    pub(crate) fn restore_seen(&mut self, mut keys: &[u8], is_needed: impl Fn(u32) -> bool) -> Option<()> {
        let mut parts = vec![Vec::new(); self.shards.len()];
        while !keys.is_empty() {
            let count = self.divide_keys(&mut keys, 0, &is_needed, &mut parts)?;
            parallel::map(self.shards.iter_mut().zip(&parts), count, |(shard, part)| {
                shard.seen.restore(part)
            });
        }
        Some(())
    }

    /// Indexes the restored keys on several threads, which the first deduplication would otherwise have to do.
    pub(crate) fn index_seen(&mut self) {
        let keys = self.shards.iter().map(|shard| shard.seen.len()).sum();
        parallel::map(self.shards.iter_mut(), keys, |shard| shard.seen.index_restored());
    }

    /// Takes the keys of a slot's rows, adds the new ones, and returns the rows of the others. Returns `None` if a key
    /// is invalid.
    pub(crate) fn deduplicate(&mut self, mut keys: &[u8]) -> Option<Duplicates> {
        let mut parts = vec![Vec::new(); self.shards.len()];
        let mut duplicates = Vec::new();
        let mut rows = 0;
        while !keys.is_empty() {
            let count = self.divide_keys(&mut keys, rows, |_| true, &mut parts)?;
            rows += count;

            // Equal keys are in one part, in input order.
            let shards = self.shards.iter_mut().zip(&parts);
            duplicates.extend(parallel::map(shards, count, |(shard, part)| shard.seen.deduplicate(part)));
        }
        Some(Duplicates::new(rows, duplicates.into_iter().flatten()))
    }

    /// Returns whether everything that was ever added is still in the state, unchanged.
    pub(crate) fn is_append_only(&self) -> bool {
        self.operators.aggregator.is_none() && !self.shards.iter().any(|shard| shard.seen.has_expired_any())
    }

    /// Replaces the content of `parts`, one for each shard, with a step of keys from the front of `keys`. Returns the
    /// number of keys taken.
    fn divide_keys<'a>(
        &self,
        keys: &mut &'a [u8],
        first_position: usize,
        is_needed: impl Fn(u32) -> bool,
        parts: &mut [Vec<NumberedKey<'a>>],
    ) -> Option<usize> {
        for part in parts.iter_mut() {
            part.clear();
        }

        let hash_key = seen_key_hasher();
        let mut count = 0;
        while count < STEP_KEYS && !keys.is_empty() {
            let key = SeenKey::read(keys)?;
            let hash = hash_key(key.values);
            if is_needed(hash) && self.operators.can_match(key) {
                parts[find_shard(hash, self.shards.len())]
                    .push(NumberedKey { key, position: first_position + count });
            }
            count += 1;
        }
        Some(count)
    }

    /// Removes the state that has ended at the watermark, and returns the number of windows closed. Passes their rows
    /// to `emit` in output order, or in a job that emits updates, the rows that have changed since the last call.
    pub(crate) fn advance<E>(
        &mut self,
        watermark_ms: Option<i64>,
        emit: impl FnMut(&[Value]) -> Result<(), E>,
        to_error: fn(Overflow) -> E,
    ) -> Result<u64, E> {
        if self.tracks_updates() {
            let mut updated = self.take_updated().map_err(to_error)?;
            self.emit_sorted(&mut updated, emit, to_error)?;

            // A group was emitted when it was last updated, so it ends without a row.
            let closed = self.take_closed(watermark_ms);
            let windows = self.count_windows(&closed);
            self.remove(&closed);
            return Ok(windows);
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

    /// Returns whether [`Self::advance`] emits the groups that merges have changed.
    pub(crate) fn tracks_updates(&self) -> bool {
        !self.operators.withholds_rows
            && self.operators.aggregator.as_ref().is_some_and(Aggregator::emits_updates)
    }

    fn is_running(&self) -> bool {
        self.operators.aggregator.as_ref().is_some_and(|aggregator| aggregator.is_running())
    }

    /// Returns the groups of each shard whose rows may have changed since the last call.
    fn take_updated(&mut self) -> Result<Vec<Vec<GroupId>>, Overflow> {
        let Some(aggregator) = &self.operators.aggregator else { return Ok(Vec::new()) };
        let take = |shard: &mut ShardContent| shard.groups.take_updated(aggregator.emits_earlier_totals);
        let updated = self.shards.iter_mut().map(take).collect();
        self.leaderboards.update(aggregator, &self.shards, updated)
    }

    /// Returns the number of tumbling or hopping windows that these groups of each shard are in.
    fn count_windows(&self, ids: &[Vec<GroupId>]) -> u64 {
        if self.is_running() {
            return 0;
        }

        let mut starts = BTreeSet::new();
        for (shard, ids) in self.shards.iter().zip(ids) {
            starts.extend(ids.iter().map(|id| shard.groups.get(*id).start_ms));
        }
        starts.len() as u64
    }

    /// Sets the watermark, forgets expired seen keys, and returns the groups of each shard that have ended.
    fn take_closed(&mut self, watermark_ms: Option<i64>) -> Vec<Vec<GroupId>> {
        self.watermark_ms = watermark_ms;
        if let Some(deduplicator) = &self.operators.deduplicator
            && let Some(cutoff_ms) = watermark_ms.and_then(|at| deduplicator.find_cutoff(at))
        {
            for shard in &mut self.shards {
                shard.seen.expire(cutoff_ms);
            }
        }

        let Some(cutoff_ms) = self.find_cutoff() else { return Vec::new() };
        self.leaderboards.remove_closed(cutoff_ms);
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

#[inline]
pub(crate) fn find_shard(hash: u32, shards: usize) -> usize {
    (hash % shards as u32) as usize
}

/// Returns the hash function that shards seen keys: the CRC-32 of [`SeenKey::values`]. This is part of the state
/// format.
fn seen_key_hasher() -> impl Fn(&[u8]) -> u32 {
    // A new hasher would detect the CPU's features for every key.
    let empty = crc32fast::Hasher::new();
    move |values| {
        let mut crc = empty.clone();
        crc.update(values);
        crc.finalize()
    }
}

/// Returns the hash function that shards packed keys of `values` values: the CRC-32 of their postcard encoding as a
/// sequence. This is part of the state format.
pub(crate) fn shard_hasher(values: usize) -> impl Fn(&[u8]) -> u32 {
    let mut prefix = crc32fast::Hasher::new();
    prefix.update(&postcard::to_vec(&values).expect("integers always serialize"));
    move |key| {
        let mut crc = prefix.clone();
        crc.update(key);
        crc.finalize()
    }
}
