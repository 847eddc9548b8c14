//! The driver's keyed state, with references to the files from which another driver can restore it.

use super::file::{self, StateError, StateReader};
use super::refs::{Shard, StateRefs};
use crate::language::job::Checkpoint;
use crate::language::value::Value;
use crate::operators::state::{KeyedState, ShardContent, find_shard, parallel, shard_hasher};
use crate::operators::{Duplicates, GroupTable, SeenKey, StatefulOperators, StoredGroup};
use crate::storage::register::Committed;
use crate::storage::{Disk, FileRef, StorageLocation, names, read_each, read_with_crc};

/// Number of a file's groups that are divided among the shards and merged in one step.
const MERGE_STEP_GROUPS: usize = if cfg!(test) { 1 << 12 } else { 1 << 15 };
/// A larger group, such as one with a set of values, counts as several when work is divided among threads.
const BYTES_PER_GROUP: usize = 64;

/// The keyed state held by a driver. After an error it is invalid and must be reloaded.
pub(crate) struct ShardedState {
    memory: KeyedState,
    dir: StorageLocation,
    /// Has another number of shards than `memory` if the job was changed and no batch has been committed since.
    refs: StateRefs,
    /// The deltas so far were merged under another session gap than a successor would use.
    needs_new_bases: bool,
    defers_compaction: bool,
}

impl ShardedState {
    pub(crate) fn load(
        operators: StatefulOperators,
        checkpoint: &Checkpoint,
        committed: &Committed,
    ) -> Result<Self, StateError> {
        let refs = &committed.state;
        let memory = KeyedState::new(operators, checkpoint.shards, committed.watermark_ms)?;
        let mut state = Self {
            memory,
            dir: checkpoint.state_dir(),
            refs: refs.clone(),
            needs_new_bases: false,
            defers_compaction: false,
        };

        let files: Vec<_> = refs.files().collect();
        let bases = files.len() - refs.deltas.len();
        read_each(&checkpoint.state_dir(), &files, |index, content| {
            let covered = match index.checked_sub(bases) {
                Some(position) => refs.shards.iter().map(|shard| shard.covers > position).collect(),
                None => Vec::new(),
            };
            state.merge_file(files[index], &content, &covered, false)
        })?;

        state.expire(committed.watermark_ms);
        state.memory.index_seen();
        if state.operators().writes_final_rows && !state.operators().withholds_rows {
            state.needs_new_bases = state.memory.set_withholding(true)?;
        }
        Ok(state)
    }

    pub(crate) fn operators(&self) -> &StatefulOperators {
        self.memory.operators()
    }

    pub(crate) fn tables(&self) -> impl Iterator<Item = &GroupTable> {
        self.memory.shards().iter().map(|shard| &shard.groups)
    }

    /// Merges a delta. Deltas must be merged in input order.
    pub(crate) fn add(&mut self, reference: &FileRef) -> Result<(), StateError> {
        self.add_with_crc(reference, None)
    }

    /// Like [`Self::add`], but quicker with the writer's [`FileRef::compute_crc`].
    pub(crate) fn add_with_crc(&mut self, reference: &FileRef, crc: Option<u32>) -> Result<(), StateError> {
        self.refs.deltas.push(reference.clone());
        let content = read_with_crc(&self.dir, reference, crc)?;
        self.merge_file(reference, &content, &[], self.memory.tracks_updates())
    }

    /// See [`KeyedState::deduplicate`]. The kept keys must be passed to [`Self::store_keys`] before the state is saved.
    pub(crate) fn deduplicate(&mut self, keys: &[u8]) -> Option<Duplicates> {
        self.memory.deduplicate(keys)
    }

    /// Writes the keys that deduplication has added as a delta.
    pub(crate) fn store_keys<'a>(
        &mut self,
        keys: impl Iterator<Item = SeenKey<'a>> + Clone,
        disk: Disk,
        name: &str,
    ) -> Result<(), StateError> {
        if keys.clone().next().is_some() {
            self.refs.deltas.push(file::write_with_seen(
                disk,
                &self.dir,
                name,
                &GroupTable::default(),
                keys,
            )?);
        }
        Ok(())
    }

    pub(crate) fn mark_all_updated(&mut self) {
        self.memory.mark_all_updated();
    }

    /// See [`KeyedState::advance`].
    pub(crate) fn advance<E: From<StateError>>(
        &mut self,
        watermark_ms: Option<i64>,
        emit: impl FnMut(&[Value]) -> Result<(), E>,
    ) -> Result<u64, E> {
        self.memory.advance(watermark_ms, emit, |overflow| E::from(StateError::Overflow(overflow)))
    }

    /// Passes the withheld rows to `emit`, and stops withholding. See [`KeyedState::emit_all`].
    pub(crate) fn release<E: From<StateError>>(
        &mut self,
        end_of_input: bool,
        emit: impl FnMut(&[Value]) -> Result<(), E>,
    ) -> Result<u64, E> {
        let windows =
            self.memory.emit_all(end_of_input, emit, |overflow| E::from(StateError::Overflow(overflow)))?;
        self.needs_new_bases |= self.memory.set_withholding(false).map_err(StateError::from)?;
        Ok(windows)
    }

    /// Lets [`Self::save`] keep more deltas, for a job whose input ends. It has no effect on the masters, which have
    /// little room, nor with sessions or seen keys, which a new driver would load even if they have expired.
    pub(crate) fn defer_compaction(&mut self) {
        self.defers_compaction = self.dir.cluster().is_none()
            && !self.memory.layout().has_sessions
            && self.operators().deduplicator.is_none();
    }

    /// Like [`Self::save`], but leaves no file with state that has ended, which an earlier watermark would revive.
    pub(crate) fn rewrite(
        &mut self,
        disk: Disk,
        batch: u64,
        generation: u64,
    ) -> Result<StateRefs, StateError> {
        self.needs_new_bases = true;
        self.save(disk, batch, generation)
    }

    /// See [`KeyedState::expire`].
    pub(crate) fn expire(&mut self, watermark_ms: Option<i64>) {
        self.memory.expire(watermark_ms);
    }

    pub(crate) fn latest_window_end(&self, at_most_ms: i64) -> Option<i64> {
        self.memory.latest_window_end(at_most_ms)
    }

    /// Writes the bases and concatenations that are due, and returns the references for the commit of `batch`.
    pub(crate) fn save(&mut self, disk: Disk, batch: u64, generation: u64) -> Result<StateRefs, StateError> {
        let shards = self.memory.shards();
        let refs = &mut self.refs;
        if shards.iter().all(ShardContent::is_empty) {
            *refs = StateRefs::default();
            return Ok(StateRefs::default());
        }

        // With another number of shards, keys change their shard, so every base is written again.
        let is_resharded = !refs.shards.is_empty() && refs.shards.len() != shards.len();
        refs.shards.resize(shards.len(), Shard { base: None, batch: batch.saturating_sub(1), covers: 0 });
        let has_shrunk =
            refs.is_mostly_obsolete(batch, || shards.iter().map(ShardContent::measure_memory).sum());
        let rewrites_all = std::mem::take(&mut self.needs_new_bases) || is_resharded || has_shrunk;
        let is_append_only = self.memory.is_append_only();
        let mut due = refs.due_shards(batch, is_append_only, 0);

        // Measuring takes a scan, so it is done only if it could save the writing of a base.
        let mut live_bytes = 0;
        if rewrites_all {
            due = (0..shards.len()).collect();
        } else if self.defers_compaction && refs.can_defer_compaction() {
            due.clear();
        } else if !due.is_empty() {
            live_bytes = shards.iter().map(|shard| shard.groups.measure_distinct_values()).sum();
            due = refs.due_shards(batch, is_append_only, live_bytes as u64);
        }

        let groups: usize =
            due.iter().map(|index| shards[*index].groups.len() + shards[*index].seen.len()).sum();
        let groups = groups.max(live_bytes / shards.len() * due.len() / BYTES_PER_GROUP);
        let bases = parallel::map(due.iter(), groups, |index| {
            let shard = &shards[*index];
            let name = names::unique(batch, generation, "base");
            if shard.is_empty() {
                return Ok(None);
            }
            file::write_with_seen(disk, &self.dir, &name, &shard.groups, shard.seen.list()).map(Some)
        });

        for (index, base) in due.into_iter().zip(bases) {
            refs.shards[index] = Shard { base: base?, batch, covers: refs.deltas.len() };
        }
        refs.trim();

        while let Some(range) = refs.find_due_concatenation() {
            let name = names::unique(batch, generation, "deltas");
            let deltas = &refs.deltas[range.clone()];
            let concatenation = file::concatenate(disk, &self.dir, &name, self.memory.layout(), deltas)?;
            refs.replace_deltas(range, concatenation);
        }
        Ok(refs.clone())
    }

    /// Merges a file into the shards. `covered` says which of the stored shards, whose number may differ, have it in
    /// their base already.
    fn merge_file<'a>(
        &mut self,
        reference: &'a FileRef,
        content: &'a [u8],
        covered: &[bool],
        tracks_updates: bool,
    ) -> Result<(), StateError> {
        let is_needed = |hash: u32| covered.is_empty() || !covered[hash as usize % covered.len()];
        let mut reader = StateReader::new(&reference.name, content)?;
        let layout = self.memory.layout().clone();
        reader.check_units(&layout)?;
        let hash_key = shard_hasher(layout.keys);
        // Old files have windows that are closed by now. An ended session may be a part of one that is still open.
        let cutoff_ms = if layout.has_sessions { None } else { self.memory.find_cutoff() };

        let group_weight = (content.len() / reader.groups_left.max(1) / BYTES_PER_GROUP).max(1);

        // A shard's share varies, and growing would copy its part.
        let shards = self.memory.shards().len();
        let capacity = reader.groups_left.min(MERGE_STEP_GROUPS) / shards * 9 / 8;
        let new_parts = || Vec::from_iter((0..shards).map(|_| Vec::with_capacity(capacity)));

        // Replaces the content of `parts` with a step of groups. Returns their number, and whether more follow.
        let mut read_step = |parts: &mut [Vec<StoredGroup<'a>>]| {
            parts.iter_mut().for_each(Vec::clear);

            let groups = reader.groups_left.min(MERGE_STEP_GROUPS);
            for _ in 0..groups {
                let group = reader.read_group(&layout)?;
                let hash = hash_key(group.key);
                if is_needed(hash) && Some(group.start_ms) > cutoff_ms {
                    parts[find_shard(hash, parts.len())].push(group);
                }
            }
            Ok::<_, StateError>((groups, reader.groups_left > 0))
        };

        // Only one thread can read a file, so it reads the next step while the others merge this one.
        let mut parts = new_parts();
        let mut next_parts = new_parts();
        let mut step = read_step(&mut parts)?;
        while let (groups @ 1.., has_more) = step {
            let merge = || self.memory.merge(&parts, groups * group_weight, tracks_updates);
            let (merged, next_step) = parallel::join(has_more, merge, || read_step(&mut next_parts));
            merged?;
            step = next_step?;
            std::mem::swap(&mut parts, &mut next_parts);
        }

        let restored = self.memory.restore_seen(reader.read_seen_keys()?, is_needed);
        restored.ok_or_else(|| file::unreadable(&reference.name, "a key of the deduplication is invalid"))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::language::job::Job;
    use crate::operators::Aggregator;
    use crate::operators::tests::{close, merge};
    use crate::storage::state::tests::advance;

    #[test]
    fn the_shard_hash_is_stable() {
        let key = postcard::to_vec(&(Value::Text("JFK".into()), Value::Int(7))).unwrap();
        assert_eq!(shard_hasher(2)(&key), 4_141_281_200);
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
            let (mut committed, mut unsharded) = (Committed::default(), aggregator.new_table());
            let mut shards = ShardedState::load(StatefulOperators::new(&job).unwrap(), &job.checkpoint, &committed).unwrap();
            for (batch, (records, restart)) in (1..).zip(batches) {
                let (now, mut partials) = (10 * i64::try_from(batch).unwrap(), aggregator.new_table());
                for (key, ahead) in records {
                    aggregator.observe(&mut partials, &[Value::Int(key), Value::Null], now + ahead, committed.watermark_ms).unwrap();
                }
                shards.add(&file::write(Disk::VOLATILE, &files, &batch.to_string(), &partials).unwrap()).unwrap();
                merge(&mut unsharded, &partials);
                let closed = close(&aggregator, &mut unsharded, now);
                let ends = closed.iter().map(|row| row[1].clone());
                prop_assert_eq!(shards.latest_window_end(now).map(Value::Time), ends.max());
                prop_assert_eq!(advance(&mut shards, now), closed);
                (committed.state, committed.watermark_ms) = (shards.save(Disk::VOLATILE, batch, 1).unwrap(), Some(now));
                if let Some(count) = restart {
                    job.checkpoint.shards = count;
                    shards = ShardedState::load(StatefulOperators::new(&job).unwrap(), &job.checkpoint, &committed).unwrap();
                }
            }
            prop_assert_eq!(advance(&mut shards, i64::MAX), close(&aggregator, &mut unsharded, i64::MAX));
        }
    }
}
