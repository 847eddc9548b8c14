//! The driver's in-memory keyed state, by shard, with references to the files from which another driver can restore it.

use std::collections::BTreeSet;

use super::file::{self, StateError};
use super::refs::{Shard, StateRefs};
use super::rows::read_rows;
use crate::files::{Disk, FileRef};
use crate::job::Checkpoint;
use crate::names;
use crate::ops::{
    Accumulator, Aggregator, GroupKey, KeyedState, PartialAggregates, SeenKeys, StatefulOperators,
};
use crate::register::Committed;
use crate::storage::StorageLocation;
use crate::value::Value;

/// The content of a shard or a state file.
type StateContent = (KeyedState, SeenKeys);

/// The delta that the driver builds while it deduplicates a batch.
#[derive(Default)]
pub(crate) struct PendingDelta {
    groups: PartialAggregates,
    seen: SeenKeys,
}

/// The keyed state held by a driver. After an error it is invalid and must be reloaded.
pub(crate) struct ShardedState {
    operators: StatefulOperators,
    dir: StorageLocation,
    /// One entry per configured shard. `refs` has a different count if the job was changed and no batch has been
    /// committed since.
    shards: Vec<StateContent>,
    refs: StateRefs,
    /// The watermark that the state was last advanced to.
    watermark_ms: Option<i64>,
    /// The keys of a running aggregate that the current batch has updated.
    updated: BTreeSet<Vec<Value>>,
}

impl ShardedState {
    /// Loads the committed state.
    pub(crate) fn load(
        operators: StatefulOperators,
        checkpoint: &Checkpoint,
        committed: &Committed,
    ) -> Result<Self, StateError> {
        let (dir, refs) = (checkpoint.state_dir(), &committed.state);
        let shards = read_bases(&dir, refs)?;
        let mut state =
            Self { operators, dir, shards, refs: refs.clone(), watermark_ms: None, updated: BTreeSet::new() };
        for (position, reference) in refs.deltas.iter().enumerate() {
            let delta = file::read(&state.dir, reference)?;
            state.distribute(delta, |index| {
                refs.shards.get(index).is_none_or(|shard| shard.covers <= position)
            })?;
        }
        drop(state.advance(committed.watermark_ms));
        if state.shards.len() != checkpoint.shards {
            for shard in
                std::mem::replace(&mut state.shards, vec![StateContent::default(); checkpoint.shards])
            {
                state.distribute(shard, |_| true)?;
            }
        }
        Ok(state)
    }

    pub(crate) fn operators(&self) -> &StatefulOperators {
        &self.operators
    }

    /// Merges the delta of a slot.
    pub(crate) fn add(&mut self, reference: &FileRef) -> Result<(), StateError> {
        self.add_delta(file::read(&self.dir, reference)?, reference.clone())
    }

    /// Reads the row file of a slot and returns the number of duplicates. The other rows are recorded in `delta`, and
    /// passed to `emit` unless the job aggregates them.
    pub(crate) fn deduplicate(
        &self,
        rows: &FileRef,
        delta: &mut PendingDelta,
        mut emit: impl FnMut(&[Value]),
    ) -> Result<u64, StateError> {
        let deduplicator =
            self.operators.deduplicator.as_ref().expect("only deduplicating jobs have row files");
        let mut duplicates = 0;
        read_rows(&self.dir, rows, |time_ms, row| {
            let key = deduplicator.key_of(row, time_ms);
            let (_, seen) = &self.shards[self.shard_of(crc32fast::hash(&key.0))];
            if deduplicator.is_duplicate(seen, &key) || deduplicator.is_duplicate(&delta.seen, &key) {
                duplicates += 1;
                return Ok(());
            }
            delta.seen.insert(key);
            match &self.operators.aggregator {
                // The slot has already removed the late rows.
                Some(aggregator) => {
                    _ = aggregator.observe(&mut delta.groups, row, time_ms, self.watermark_ms)?
                }
                None => emit(row),
            }
            Ok(())
        })?;
        Ok(duplicates)
    }

    /// Writes and merges the delta of a deduplicated batch.
    pub(crate) fn add_pending(
        &mut self,
        delta: PendingDelta,
        disk: Disk,
        batch: u64,
        generation: u64,
    ) -> Result<(), StateError> {
        if delta.seen.is_empty() {
            return Ok(());
        }
        let (groups, name) = (delta.groups.into_groups(), names::unique(batch, generation, "delta"));
        let reference = file::write_with_seen(disk, &self.dir, &name, &groups, &delta.seen)?;
        self.add_delta((groups, delta.seen), reference)
    }

    /// Returns the running aggregates that were updated since the last call, sorted by key.
    pub(crate) fn take_updated(&mut self) -> impl Iterator<Item = (&GroupKey, &Vec<Accumulator>)> {
        let (updated, state) = (std::mem::take(&mut self.updated), &*self);
        updated.into_iter().filter_map(move |keys| {
            let (groups, _) = &state.shards[state.shard_of(shard_hash(&keys))];
            Aggregator::find_current(groups, keys)
        })
    }

    /// Removes the state that has ended at the watermark, and returns its groups, sorted.
    pub(crate) fn advance(
        &mut self,
        watermark_ms: Option<i64>,
    ) -> impl Iterator<Item = (GroupKey, Vec<Accumulator>)> + use<> {
        self.watermark_ms = watermark_ms;
        let mut closed = Vec::new();
        if let Some(watermark_ms) = watermark_ms {
            for (groups, seen) in &mut self.shards {
                if let Some(deduplicator) = &self.operators.deduplicator {
                    deduplicator.expire(seen, watermark_ms);
                }
                if let Some(aggregator) = &self.operators.aggregator {
                    closed.push(aggregator.close(groups, watermark_ms));
                }
            }
        }
        merge_sorted(closed)
    }

    /// Returns the latest end, up to `at_most_ms`, of an open window.
    pub(crate) fn latest_window_end(&self, at_most_ms: i64) -> Option<i64> {
        let aggregator = self.operators.aggregator.as_ref()?;
        self.shards.iter().filter_map(|(groups, _)| aggregator.latest_window_end(groups, at_most_ms)).max()
    }

    /// Writes the bases that are due, and returns the references for the commit of `batch`.
    pub(crate) fn save(&mut self, disk: Disk, batch: u64, generation: u64) -> Result<StateRefs, StateError> {
        let (refs, count) = (&mut self.refs, self.shards.len());
        let is_empty = |(groups, seen): &StateContent| groups.is_empty() && seen.is_empty();
        if self.shards.iter().all(is_empty) {
            *refs = StateRefs::default();
            return Ok(StateRefs::default());
        }
        let resharded = !refs.shards.is_empty() && refs.shards.len() != count;
        refs.shards.resize(count, Shard { base: None, batch: batch.saturating_sub(1), covers: 0 });
        for index in if resharded { (0..count).collect() } else { refs.due_shards(batch) } {
            let (shard, name) = (&self.shards[index], names::unique(batch, generation, "base"));
            let base =
                (!is_empty(shard)).then(|| file::write_with_seen(disk, &self.dir, &name, &shard.0, &shard.1));
            refs.shards[index] = Shard { base: base.transpose()?, batch, covers: refs.deltas.len() };
        }
        refs.trim();
        Ok(refs.clone())
    }

    fn add_delta(&mut self, delta: StateContent, reference: FileRef) -> Result<(), StateError> {
        if let Some(aggregator) = self.operators.aggregator.as_ref().filter(|a| a.is_running()) {
            self.updated.extend(delta.0.keys().map(|key| aggregator.keys_of(key).to_vec()));
        }
        self.refs.deltas.push(reference);
        self.distribute(delta, |_| true)
    }

    /// Merges each group and seen key into its shard, if `needs_merge` is true for that shard.
    fn distribute(
        &mut self,
        (groups, seen): StateContent,
        needs_merge: impl Fn(usize) -> bool,
    ) -> Result<(), StateError> {
        for key in seen {
            let index = self.shard_of(crc32fast::hash(&key.0));
            if needs_merge(index) {
                self.shards[index].1.insert(key);
            }
        }
        let Some(aggregator) = &self.operators.aggregator else { return Ok(()) };
        for (key, accumulators) in groups {
            let index = self.shard_of(shard_hash(aggregator.keys_of(&key)));
            if needs_merge(index) {
                aggregator.merge(&mut self.shards[index].0, [(key, accumulators)])?;
            }
        }
        Ok(())
    }

    fn shard_of(&self, hash: u32) -> usize {
        hash as usize % self.shards.len()
    }
}

/// Merges the groups of several shards in key order, and frees the maps as it goes.
fn merge_sorted(shards: Vec<KeyedState>) -> impl Iterator<Item = (GroupKey, Vec<Accumulator>)> {
    let mut shards: Vec<_> = shards.into_iter().map(KeyedState::into_iter).collect();
    let count = shards.len();
    let mut next_of = move |index: usize| shards[index].next().map(|(key, values)| (key, values, index));
    // The next group of each shard, smallest key last.
    let mut heads: Vec<_> = (0..count).filter_map(&mut next_of).collect();
    heads.sort_by(|a, b| b.0.cmp(&a.0));
    std::iter::from_fn(move || {
        let (key, accumulators, index) = heads.pop()?;
        if let Some(next) = next_of(index) {
            heads.insert(heads.partition_point(|head| head.0 > next.0), next);
        }
        Some((key, accumulators))
    })
}

/// Returns the content of each shard's base, for at least one shard.
fn read_bases(dir: &StorageLocation, refs: &StateRefs) -> Result<Vec<StateContent>, StateError> {
    let base = |index: usize| refs.shards.get(index)?.base.as_ref();
    let read = |index| base(index).map_or(Ok(StateContent::default()), |base| file::read(dir, base));
    (0..refs.shards.len().max(1)).map(read).collect()
}

/// Hashes keys for sharding: the CRC-32 of their postcard encoding. This is part of the state format.
fn shard_hash(keys: &[Value]) -> u32 {
    let mut crc = flate2::Crc::new();
    crc.update(&postcard::to_extend(keys, Vec::with_capacity(64)).expect("values always serialize"));
    crc.sum()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::job::Job;

    #[test]
    fn the_shard_hash_is_stable() {
        assert_eq!(shard_hash(&[Value::Text("JFK".into()), Value::Int(7)]), 4_141_281_200);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(40))]
        #[test]
        fn reloading_and_resharding_close_the_same_groups(
            window in prop::sample::select(vec!["size = '300ms'", "size = '200ms', every = '70ms'", "session_gap = '40ms'"]),
            batches in prop::collection::vec(
                (prop::collection::vec((0i64..12, 0i64..60), 0..8), prop::option::weighted(0.2, prop_oneof![3 => Just(8usize), 1 => 1usize..=32])),
                1..60,
            ),
        ) {
            let dir = tempfile::tempdir().unwrap();
            let mut job = Job::from_toml_str(&format!(
                "name = 't'\nwindow = {{ {window} }}\naggregate = {{ keys = ['k'], values = [{{ function = 'count', as = 'n' }}] }}\n\
                 [source]\nkind = 'files'\npath = '/in'\ncolumns = [{{ name = 'k', type = 'int' }}, {{ name = 't', type = 'int' }}]\n\
                 event_time = {{ column = 't', format = 'unix_ms', watermark_delay = '10ms' }}\n\
                 [sink]\nkind = 'files'\npath = '/out'\n[checkpoint]\npath = '{}'",
                dir.path().display(),
            )).unwrap();
            let (aggregator, files) = (Aggregator::new(&job).unwrap(), job.checkpoint.state_dir());
            Disk::VOLATILE.prepare(&files).unwrap();
            let (mut committed, mut unsharded) = (Committed::default(), KeyedState::new());
            let mut shards = ShardedState::load(StatefulOperators::new(&job).unwrap(), &job.checkpoint, &committed).unwrap();
            for (batch, (records, restart)) in (1..).zip(batches) {
                let (now, mut partials) = (10 * i64::try_from(batch).unwrap(), PartialAggregates::default());
                for (key, ahead) in records {
                    aggregator.observe(&mut partials, &[Value::Int(key), Value::Null], now + ahead, committed.watermark_ms).unwrap();
                }
                let delta = partials.into_groups();
                shards.add(&file::write(Disk::VOLATILE, &files, &batch.to_string(), &delta).unwrap()).unwrap();
                aggregator.merge(&mut unsharded, delta).unwrap();
                let closed = aggregator.close(&mut unsharded, now);
                let ends = closed.iter().map(|(key, values)| aggregator.row(key, values).unwrap().remove(1));
                prop_assert_eq!(shards.latest_window_end(now).map(Value::Time), ends.max());
                prop_assert_eq!(Vec::from_iter(shards.advance(Some(now))), Vec::from_iter(closed));
                (committed.state, committed.watermark_ms) = (shards.save(Disk::VOLATILE, batch, 1).unwrap(), Some(now));
                if let Some(count) = restart {
                    job.checkpoint.shards = count;
                    shards = ShardedState::load(StatefulOperators::new(&job).unwrap(), &job.checkpoint, &committed).unwrap();
                }
            }
            prop_assert_eq!(Vec::from_iter(shards.advance(Some(i64::MAX))), Vec::from_iter(unsharded));
        }
    }
}
