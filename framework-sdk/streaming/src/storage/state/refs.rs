//! References to the files that make up the keyed state, and the compaction schedule of its shards. No I/O.

use serde::{Deserialize, Serialize};

use crate::storage::FileRef;

/// Maximum number of deltas that a base may lag behind. Each one is a reference in the register.
const MAX_DELTAS: u64 = 64;
/// Maximum number of batches that a base may lag behind.
const MAX_BATCHES: u64 = 20;
/// Lower bound on the total delta size that triggers compaction.
const COMPACT_ABOVE_BYTES: u64 = 256 << 10;

/// The files that, merged, give the keyed state. Groups whose window has ended at the watermark are no longer part of
/// it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "AnyFormat")]
pub struct StateRefs {
    /// A key belongs to the shard at its hash modulo the shard count. Empty while there is no state.
    pub shards: Vec<Shard>,
    /// Oldest first.
    pub deltas: Vec<FileRef>,
}

/// A snapshot of the groups of one shard's keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shard {
    /// `None` if the shard had no groups.
    pub base: Option<FileRef>,
    /// The batch after which the snapshot was taken.
    pub batch: u64,
    /// Number of leading deltas that the base already includes.
    pub covers: usize,
}

/// Accepts both formats. Registers and savepoints in format 1 have one base for all keys.
#[derive(Deserialize)]
struct AnyFormat {
    shards: Option<Vec<Shard>>,
    base: Option<FileRef>,
    #[serde(default)]
    base_batch: u64,
    deltas: Vec<FileRef>,
}

impl From<AnyFormat> for StateRefs {
    fn from(AnyFormat { shards, base, base_batch, deltas }: AnyFormat) -> Self {
        Self { shards: shards.unwrap_or_else(|| vec![Shard { base, batch: base_batch, covers: 0 }]), deltas }
    }
}

impl StateRefs {
    /// Returns all files: the bases, then the deltas.
    pub fn files(&self) -> impl Iterator<Item = &FileRef> {
        self.bases().chain(&self.deltas)
    }

    /// Returns the shards to compact after `batch`. Shards take turns, oldest first, so that no batch has to write all
    /// of them: with eight shards, one is due each time the newest base gets an eighth closer to a limit.
    ///
    /// If the state `is_append_only`, compaction frees nothing, and only the number of deltas is limited.
    /// Otherwise it frees at most the bytes beyond `min_live_bytes`, a lower bound on the size of new bases.
    pub(super) fn due_shards(&self, batch: u64, is_append_only: bool, min_live_bytes: u64) -> Vec<usize> {
        let count = self.shards.len() as u64;
        let max_bytes = self.bases().map(|file| file.bytes).sum::<u64>().max(COMPACT_ABOVE_BYTES);
        let max_bytes = max_bytes.max(min_live_bytes);
        let max_freed_bytes = self.files().map(|file| file.bytes).sum::<u64>().saturating_sub(min_live_bytes);
        // How far a base lags, scaled so that `count` means it has reached the nearest limit.
        let lag = |shard: &Shard| {
            let uncovered = self.deltas.get(shard.covers..).unwrap_or_default();
            let by_number = count * uncovered.len() as u64 / MAX_DELTAS;
            let by_age = count * batch.saturating_sub(shard.batch) / MAX_BATCHES;
            let by_size =
                count * uncovered.iter().map(|file| file.bytes).sum::<u64>().min(max_freed_bytes) / max_bytes;
            if is_append_only { by_number } else { by_number.max(by_age).max(by_size) }
        };

        let mut behind: Vec<_> =
            self.shards.iter().enumerate().filter(|(_, shard)| shard.covers < self.deltas.len()).collect();
        behind.sort_by_key(|(_, shard)| (shard.covers, shard.batch));

        let min_lag = self.shards.iter().map(lag).min().unwrap_or_default();
        let due = (0..).zip(behind).filter(|(rank, (_, shard))| *rank < min_lag || lag(shard) >= count);
        due.map(|(_, (index, _))| index).collect()
    }

    /// Drops the deltas that every base includes.
    pub(super) fn trim(&mut self) {
        let covered = self.shards.iter().map(|shard| shard.covers).min().unwrap_or_default();
        self.deltas.drain(..covered.min(self.deltas.len()));
        for shard in &mut self.shards {
            shard.covers -= covered;
        }
    }

    fn bases(&self) -> impl Iterator<Item = &FileRef> {
        self.shards.iter().filter_map(|shard| shard.base.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn file(bytes: u64) -> FileRef {
        FileRef { name: "f".into(), bytes, sha256: "0".into() }
    }

    /// Commits a batch and returns the number of bases written.
    fn commit(refs: &mut StateRefs, batch: u64, deltas: usize, bytes: u64) -> usize {
        refs.deltas.extend(vec![file(bytes); deltas]);
        let due = refs.due_shards(batch, false, 0);
        for index in &due {
            refs.shards[*index] = Shard { base: Some(file(1 << 20)), batch, covers: refs.deltas.len() };
        }
        refs.trim();
        due.len()
    }

    #[test]
    fn shards_take_turns() {
        for slots in 1..=8 {
            let mut refs = StateRefs { shards: vec![Shard::default(); 8], deltas: Vec::new() };
            let written: Vec<usize> = (1..=400).map(|batch| commit(&mut refs, batch, slots, 100)).collect();
            assert!(written.iter().all(|bases| *bases <= 4), "{slots}: {written:?}");
            assert!(written.iter().sum::<usize>() <= 400, "{slots}: {written:?}");
        }
    }

    #[test]
    fn append_only_state_is_compacted_only_to_limit_its_deltas() {
        let refs =
            |deltas| StateRefs { shards: vec![Shard::default(); 8], deltas: vec![file(1 << 20); deltas] };
        assert_eq!(refs(7).due_shards(100, false, 0).len(), 8);
        assert_eq!([7, 8, 64].map(|deltas| refs(deltas).due_shards(100, true, 0).len()), [0, 1, 8]);
    }

    #[test]
    fn deltas_are_not_compacted_for_their_size_while_their_content_is_live() {
        let refs = StateRefs { shards: vec![Shard::default(); 8], deltas: vec![file(4 << 20); 2] };
        let due = [0, 4 << 20, 6 << 20, 8 << 20].map(|live| refs.due_shards(1, false, live).len());
        assert_eq!(due, [8, 8, 2, 0]);
        assert_eq!(refs.due_shards(MAX_BATCHES, false, 8 << 20).len(), 8);
    }

    #[test]
    fn the_one_base_of_format_1_is_one_shard() {
        let old = serde_json::json!({ "base": file(5), "base_batch": 7, "deltas": [file(6)] });
        let shards = vec![Shard { base: Some(file(5)), batch: 7, covers: 0 }];
        assert_eq!(StateRefs::deserialize(old).unwrap(), StateRefs { shards, deltas: vec![file(6)] });
    }

    proptest! {
        #[test]
        fn no_base_falls_behind_its_limits(
            count in 1usize..=32,
            batches in prop::collection::vec((prop_oneof![9 => 0usize..6, 1 => 0usize..100], 0u64..50_000), 1..100),
        ) {
            let mut refs = StateRefs { shards: vec![Shard::default(); count], deltas: Vec::new() };
            for (batch, (deltas, bytes)) in (1..).zip(batches) {
                commit(&mut refs, batch, deltas, bytes);
                prop_assert!((refs.deltas.len() as u64) < MAX_DELTAS);
                for shard in &refs.shards {
                    prop_assert!(shard.covers == refs.deltas.len() || batch - shard.batch < MAX_BATCHES);
                }
            }
        }
    }
}
