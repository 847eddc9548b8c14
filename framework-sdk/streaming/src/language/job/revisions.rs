//! Revisions of batches: which attempt's dead letters count, if a job was changed while a batch was planned.
//!
//! The first attempt of a slot normally wins, because all attempts find the same bad records. After a change they do
//! not, so the changed job writes the dead letters of that batch under other names.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// Number of changes that a register remembers.
const MAX_REVISIONS: usize = 100;

/// For each batch that was planned before a change, the generation of the driver that applied the last one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(u64, u64)>", into = "Vec<(u64, u64)>")]
pub(crate) struct Revisions(BTreeMap<u64, u64>);

// A buffered JSON object, as in a tagged message, cannot have numbers as keys.
impl From<Vec<(u64, u64)>> for Revisions {
    fn from(pairs: Vec<(u64, u64)>) -> Self {
        Self(pairs.into_iter().collect())
    }
}

impl From<Revisions> for Vec<(u64, u64)> {
    fn from(revisions: Revisions) -> Self {
        revisions.0.into_iter().collect()
    }
}

impl Revisions {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, batch: u64) -> bool {
        self.0.contains_key(&batch)
    }

    pub(crate) fn insert(&mut self, batch: u64, generation: u64) {
        // One driver may revise a batch several times.
        let next = self.0.get(&batch).map_or(0, |revision| revision + 1);
        self.0.insert(batch, generation.max(next));
        if self.0.len() > MAX_REVISIONS {
            self.0.pop_first();
        }
    }

    /// Returns the revision of `batch` alone.
    pub(crate) fn select(&self, batch: u64) -> Self {
        Self(self.0.range(batch..=batch).map(|(batch, generation)| (*batch, *generation)).collect())
    }

    /// Returns what precedes the extension in the names of a batch's dead letter files.
    pub(crate) fn suffix(&self, batch: u64) -> String {
        self.0.get(&batch).map(|generation| format!("-g{generation}")).unwrap_or_default()
    }

    /// Returns whether an earlier job file wrote this dead letter file of `job`. A later revision is never superseded,
    /// so a stale driver cannot delete its successor's files.
    pub(crate) fn supersedes(&self, job: &str, file: &str) -> bool {
        let stem = file.strip_prefix(job).and_then(|rest| rest.strip_prefix("-b")?.strip_suffix(".jsonl"));
        let Some((batch, rest)) = stem.and_then(|stem| stem.split_once('-')) else { return false };

        let revision = rest.rsplit_once("-g").and_then(|(_, generation)| generation.parse().ok());
        let current = batch.parse().ok().and_then(|batch: u64| self.0.get(&batch));
        current.is_some_and(|current| revision.unwrap_or(0) < *current)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_revision_of_a_batch_has_its_own_names() {
        let mut revisions = Revisions::default();
        for (generation, suffix) in [(7, "-g7"), (7, "-g8"), (8, "-g9"), (12, "-g12")] {
            revisions.insert(5, generation);
            assert_eq!(revisions.suffix(5), suffix);
        }
    }

    #[test]
    fn only_earlier_revisions_of_a_revised_batch_are_superseded() {
        let revisions = Revisions::from(vec![(5, 7)]);
        assert_eq!([revisions.suffix(5), revisions.suffix(6)], ["-g7", ""]);

        for (file, is_superseded) in [
            ("a-g9-b0000000005-s00000.jsonl", true),
            ("a-g9-b0000000005-s00001-r1-g6.jsonl", true),
            ("a-g9-b0000000005-s00000-g7.jsonl", false),
            ("a-g9-b0000000005-s00000-g10.jsonl", false),
            ("a-g9-b0000000004-s00000.jsonl", false),
            ("other-b0000000005-s00000.jsonl", false),
        ] {
            assert_eq!(revisions.supersedes("a-g9", file), is_superseded, "{file}");
        }
    }
}
