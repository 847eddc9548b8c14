//! The driver's in-memory keyed state, by shard, with references to the files from which another driver can restore it.

use super::file::{self, StateError};
use super::refs::{Shard, StateRefs};
use crate::files::{Disk, FileRef};
use crate::job::Checkpoint;
use crate::names;
use crate::ops::{Aggregator, KeyedState};
use crate::register::Committed;
use crate::storage::StorageLocation;
use crate::value::Value;

/// The keyed state held by a driver. After an error it is invalid and must be reloaded.
pub(crate) struct ShardedState {
    aggregator: Aggregator,
    dir: StorageLocation,
    /// One entry per configured shard. `refs` has a different count if the job was changed and no batch has been
    /// committed since.
    groups: Vec<KeyedState>,
    refs: StateRefs,
}

impl ShardedState {
    /// Loads the committed state.
    pub(crate) fn load(
        aggregator: Aggregator,
        checkpoint: &Checkpoint,
        committed: &Committed,
    ) -> Result<Self, StateError> {
        let (dir, refs) = (checkpoint.state_dir(), &committed.state);
        let groups = read_bases(&dir, refs)?;
        let mut shards = Self { aggregator, dir, groups, refs: refs.clone() };
        for (position, reference) in refs.deltas.iter().enumerate() {
            let delta = file::read(&shards.dir, reference)?;
            shards.distribute(delta, |index| {
                refs.shards.get(index).is_none_or(|shard| shard.covers <= position)
            })?;
        }
        drop(shards.close(committed.watermark_ms));
        if shards.groups.len() != checkpoint.shards {
            for groups in std::mem::replace(&mut shards.groups, vec![KeyedState::new(); checkpoint.shards]) {
                shards.distribute(groups, |_| true)?;
            }
        }
        Ok(shards)
    }

    pub(crate) fn aggregator(&self) -> &Aggregator {
        &self.aggregator
    }

    /// Merges the delta of a slot.
    pub(crate) fn add(&mut self, reference: &FileRef) -> Result<(), StateError> {
        self.distribute(file::read(&self.dir, reference)?, |_| true)?;
        self.refs.deltas.push(reference.clone());
        Ok(())
    }

    /// Removes and returns the groups whose window has ended at the watermark.
    pub(crate) fn close(&mut self, watermark_ms: Option<i64>) -> KeyedState {
        let Some(watermark_ms) = watermark_ms else { return KeyedState::new() };
        self.groups.iter_mut().flat_map(|groups| self.aggregator.close(groups, watermark_ms)).collect()
    }

    /// Writes the bases that are due, and returns the references for the commit of `batch`.
    pub(crate) fn save(&mut self, disk: Disk, batch: u64, generation: u64) -> Result<StateRefs, StateError> {
        let (refs, count) = (&mut self.refs, self.groups.len());
        if self.groups.iter().all(KeyedState::is_empty) {
            *refs = StateRefs::default();
            return Ok(StateRefs::default());
        }
        let resharded = !refs.shards.is_empty() && refs.shards.len() != count;
        refs.shards.resize(count, Shard { base: None, batch: batch.saturating_sub(1), covers: 0 });
        for index in if resharded { (0..count).collect() } else { refs.due_shards(batch) } {
            let (groups, name) = (&self.groups[index], names::unique(batch, generation, "base"));
            let base = (!groups.is_empty()).then(|| file::write(disk, &self.dir, &name, groups));
            refs.shards[index] = Shard { base: base.transpose()?, batch, covers: refs.deltas.len() };
        }
        refs.trim();
        Ok(refs.clone())
    }

    /// Merges each group into its shard, if `needs_merge` is true for that shard.
    fn distribute(
        &mut self,
        groups: KeyedState,
        needs_merge: impl Fn(usize) -> bool,
    ) -> Result<(), StateError> {
        for (key, accumulators) in groups {
            let index = shard_hash(self.aggregator.keys_of(&key)) as usize % self.groups.len();
            if needs_merge(index) {
                self.aggregator.merge(&mut self.groups[index], [(key, accumulators)])?;
            }
        }
        Ok(())
    }
}

/// Returns the groups in each shard's base, for at least one shard.
fn read_bases(dir: &StorageLocation, refs: &StateRefs) -> Result<Vec<KeyedState>, StateError> {
    let base = |index: usize| refs.shards.get(index)?.base.as_ref();
    let read = |index| base(index).map_or(Ok(KeyedState::new()), |base| file::read(dir, base));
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
    use crate::ops::PartialAggregates;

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
            let mut shards = ShardedState::load(aggregator.clone(), &job.checkpoint, &committed).unwrap();
            for (batch, (records, restart)) in (1..).zip(batches) {
                let (now, mut partials) = (10 * i64::try_from(batch).unwrap(), PartialAggregates::default());
                for (key, ahead) in records {
                    aggregator.observe(&mut partials, &[Value::Int(key), Value::Null], now + ahead, committed.watermark_ms).unwrap();
                }
                let delta = partials.into_groups();
                shards.add(&file::write(Disk::VOLATILE, &files, &batch.to_string(), &delta).unwrap()).unwrap();
                aggregator.merge(&mut unsharded, delta).unwrap();
                prop_assert_eq!(shards.close(Some(now)), aggregator.close(&mut unsharded, now));
                (committed.state, committed.watermark_ms) = (shards.save(Disk::VOLATILE, batch, 1).unwrap(), Some(now));
                if let Some(count) = restart {
                    job.checkpoint.shards = count;
                    shards = ShardedState::load(aggregator.clone(), &job.checkpoint, &committed).unwrap();
                }
            }
            prop_assert_eq!(shards.close(Some(i64::MAX)), unsharded);
        }
    }
}
