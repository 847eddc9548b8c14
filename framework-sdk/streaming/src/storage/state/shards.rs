//! The driver's in-memory keyed state, by shard, with references to the files from which another driver can restore it.

use super::file::{self, StateError, StateReader};
use super::parallel;
use super::refs::{Shard, StateRefs};
use super::rows::read_rows;
use crate::language::job::Checkpoint;
use crate::language::value::Value;
use crate::operators::{GroupId, GroupTable, SeenKeys, StatefulOperators, merge_sorted};
use crate::storage::register::Committed;
use crate::storage::{Disk, FileRef, StorageLocation, names, read_each, read_verified};

/// Number of a file's groups that are divided among the shards and merged in one step.
const MERGE_STEP_GROUPS: usize = if cfg!(test) { 1 << 12 } else { 1 << 16 };

/// The content of a shard.
type StateContent = (GroupTable, SeenKeys);

/// The delta that the driver builds while it deduplicates a batch.
#[derive(Default)]
pub(crate) struct PendingDelta {
    groups: Option<GroupTable>,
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
}

impl ShardedState {
    /// Loads the committed state.
    pub(crate) fn load(
        operators: StatefulOperators,
        checkpoint: &Checkpoint,
        committed: &Committed,
    ) -> Result<Self, StateError> {
        let (dir, refs) = (checkpoint.state_dir(), &committed.state);
        let shards = (0..checkpoint.shards).map(|_| (operators.new_table(), SeenKeys::new())).collect();
        let mut state =
            Self { operators, dir, shards, refs: refs.clone(), watermark_ms: committed.watermark_ms };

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
        Ok(state)
    }

    pub(crate) fn operators(&self) -> &StatefulOperators {
        &self.operators
    }

    /// Merges a delta. Deltas must be merged in input order.
    pub(crate) fn add(&mut self, reference: &FileRef) -> Result<(), StateError> {
        self.refs.deltas.push(reference.clone());
        let content = read_verified(&self.dir, reference)?;
        self.merge_file(reference, &content, &[], self.is_running())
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
                    let groups = delta.groups.get_or_insert_with(|| aggregator.new_table());
                    aggregator.observe(groups, row, time_ms, self.watermark_ms)?;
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
        let (groups, name) = (delta.groups.unwrap_or_default(), names::unique(batch, generation, "delta"));
        let reference = file::write_with_seen(disk, &self.dir, &name, &groups, &delta.seen)?;
        drop((groups, delta.seen));
        self.add(&reference)
    }

    /// Removes the state that has ended at the watermark, and returns the number of windows closed. Passes their rows
    /// to `emit` in output order, or for a running aggregate, the rows of the keys updated since the last call.
    pub(crate) fn advance<E: From<StateError>>(
        &mut self,
        watermark_ms: Option<i64>,
        mut emit: impl FnMut(&[Value]) -> Result<(), E>,
    ) -> Result<u64, E> {
        if self.is_running() {
            let mut updated: Vec<_> =
                self.shards.iter_mut().map(|(groups, _)| groups.take_updated()).collect();
            self.emit_sorted(&mut updated, &mut emit)?;
            // A running aggregate was emitted when it was last updated, so it expires without a row.
            self.expire(watermark_ms);
            return Ok(0);
        }
        let mut closed = self.take_closed(watermark_ms);
        let windows = self.emit_sorted(&mut closed, &mut emit)?;
        self.remove(&closed);
        Ok(windows)
    }

    /// Removes the state that has ended at the watermark, without output.
    pub(crate) fn expire(&mut self, watermark_ms: Option<i64>) {
        let closed = self.take_closed(watermark_ms);
        self.remove(&closed);
    }

    /// Returns the latest end, up to `at_most_ms`, of an open window.
    pub(crate) fn latest_window_end(&self, at_most_ms: i64) -> Option<i64> {
        let aggregator = self.operators.aggregator.as_ref().filter(|_| !self.is_running())?;
        let cutoff_ms = aggregator.find_cutoff(at_most_ms)?;
        Some(
            aggregator
                .end_of(self.shards.iter().filter_map(|(groups, _)| groups.find_latest(cutoff_ms)).max()?),
        )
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
        let due = if resharded { (0..count).collect() } else { refs.due_shards(batch) };
        let groups = due.iter().map(|index| self.shards[*index].0.len()).sum();
        let bases = parallel::map(due.iter(), groups, |index| {
            let (shard, name) = (&self.shards[*index], names::unique(batch, generation, "base"));
            (!is_empty(shard)).then(|| file::write_with_seen(disk, &self.dir, &name, &shard.0, &shard.1))
        });
        for (index, base) in due.into_iter().zip(bases) {
            refs.shards[index] = Shard { base: base.transpose()?, batch, covers: refs.deltas.len() };
        }
        refs.trim();
        Ok(refs.clone())
    }

    /// Merges a file into the shards. `covered` says which of the stored shards, whose number may differ, have it in
    /// their base already.
    fn merge_file(
        &mut self,
        reference: &FileRef,
        content: &[u8],
        covered: &[bool],
        tracks_updates: bool,
    ) -> Result<(), StateError> {
        let is_needed = |hash: u32| covered.is_empty() || !covered[hash as usize % covered.len()];
        let mut reader = StateReader::new(&reference.name, content)?;
        let layout = self.shards[0].0.layout().clone();
        // Old files have windows that are closed by now. An ended session may be a part of one that is still open.
        let cutoff_ms = self.find_cutoff().filter(|_| !layout.has_sessions);
        let (hash_key, mut parts) = (shard_hasher(layout.keys), vec![Vec::new(); self.shards.len()]);
        while reader.groups_left > 0 {
            let groups = reader.groups_left.min(MERGE_STEP_GROUPS);
            parts.iter_mut().for_each(Vec::clear);
            for _ in 0..groups {
                let group = reader.read_group(&layout)?;
                let hash = hash_key(group.key);
                if is_needed(hash) && Some(group.start_ms) > cutoff_ms {
                    parts[self.shard_of(hash)].push(group);
                }
            }
            let shards = self.shards.iter_mut().zip(&parts);
            for merged in parallel::map(shards, groups, |(shard, part)| shard.0.merge(part, tracks_updates)) {
                merged?;
            }
        }
        for key in reader.read_seen_keys()? {
            let hash = crc32fast::hash(&key.0);
            if is_needed(hash) {
                let index = self.shard_of(hash);
                self.shards[index].1.insert(key);
            }
        }
        Ok(())
    }

    /// Sets the watermark, forgets expired seen keys, and returns the groups of each shard that have ended.
    fn take_closed(&mut self, watermark_ms: Option<i64>) -> Vec<Vec<GroupId>> {
        self.watermark_ms = watermark_ms;
        if let Some((deduplicator, watermark_ms)) = self.operators.deduplicator.as_ref().zip(watermark_ms) {
            self.shards.iter_mut().for_each(|(_, seen)| deduplicator.expire(seen, watermark_ms));
        }
        let Some(cutoff_ms) = self.find_cutoff() else { return Vec::new() };
        self.shards.iter_mut().map(|(groups, _)| groups.take_closed(cutoff_ms)).collect()
    }

    fn remove(&mut self, ids: &[Vec<GroupId>]) {
        let groups = ids.iter().map(Vec::len).sum();
        parallel::map(self.shards.iter_mut().zip(ids), groups, |(shard, ids)| shard.0.remove(ids));
    }

    /// Emits these groups of each shard, and returns the number of their windows.
    fn emit_sorted<E: From<StateError>>(
        &self,
        ids: &mut [Vec<GroupId>],
        emit: &mut impl FnMut(&[Value]) -> Result<(), E>,
    ) -> Result<u64, E> {
        let Some(aggregator) = &self.operators.aggregator else { return Ok(0) };
        let groups = ids.iter().map(Vec::len).sum();
        let runs = parallel::map(self.shards.iter().zip(ids), groups, |((table, _), ids)| {
            table.sort(ids);
            (table, ids.as_slice())
        });
        let (layout, mut row) = (self.shards[0].0.layout(), Vec::new());
        let (mut windows, mut start_ms) = (0, None);
        for group in merge_sorted(runs) {
            windows +=
                u64::from(start_ms.replace(group.start_ms) != Some(group.start_ms) || layout.has_sessions);
            aggregator.fill_row(layout, &group, &mut row).map_err(StateError::from)?;
            emit(&row)?;
        }
        Ok(windows)
    }

    fn find_cutoff(&self) -> Option<i64> {
        self.operators.aggregator.as_ref()?.find_cutoff(self.watermark_ms?)
    }

    fn is_running(&self) -> bool {
        self.operators.aggregator.as_ref().is_some_and(|aggregator| aggregator.is_running())
    }

    fn shard_of(&self, hash: u32) -> usize {
        hash as usize % self.shards.len()
    }
}

/// Returns the hash function that shards packed keys of `values` values: the CRC-32 of their postcard encoding as a
/// sequence. This is part of the state format.
fn shard_hasher(values: usize) -> impl Fn(&[u8]) -> u32 {
    let mut prefix = crc32fast::Hasher::new();
    prefix.update(&postcard::to_extend(&values, Vec::new()).expect("integers always serialize"));
    move |key| {
        let mut crc = prefix.clone();
        crc.update(key);
        crc.finalize()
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
        let key = postcard::to_extend(&(Value::Text("JFK".into()), Value::Int(7)), Vec::new()).unwrap();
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
