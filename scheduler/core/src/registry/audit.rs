//! Consistency check between replicas: each hashes its registry at the same log entries. The reported hashes are
//! committed to the log, so that all replicas evaluate the same reports.
//!
//! ```text
//! Checkpoint 7 { hashes of 6 } ─► every replica compares its own hash of 6 with them, and hashes its state as 7
//!                                  └─ a replica that differs from a majority of the voters stops;
//!                                     without a majority, none stops
//! ```
//!
//! Collecting the hashes and stopping a replica are the caller's job.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::state_hash::StateDigest;

/// Marks a log position at which every replica hashes its state, and carries the hashes reported for an earlier one.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Checkpoint {
    /// The number of the checkpoint that `words` refers to; 0 if there are no reports.
    #[prost(uint64, tag = "1")]
    pub of: u64,
    #[prost(message, repeated, tag = "2")]
    pub words: Vec<HashWord>,
    /// Node IDs of the voters at the time the hashes were collected.
    #[prost(uint64, repeated, tag = "3")]
    pub voters: Vec<u64>,
}

/// The state hash that one master reported.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub struct HashWord {
    #[prost(uint64, tag = "1")]
    pub node_id: u64,
    /// Version of the hash algorithm. Hashes of different versions are not comparable.
    #[prost(uint32, tag = "2")]
    pub version: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub hash: Bytes,
}

/// The result of a consistency check for one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// No hash contradicts the replica's, or there is nothing to compare.
    Sound,
    /// A majority of the voters reported `majority`, and the replica's hash differs.
    Odd { majority: StateDigest },
    /// The hashes differ and none has a majority.
    Undecided,
}

impl HashWord {
    /// Encodes the report for sending to another master.
    pub fn to_bytes(&self) -> Bytes {
        prost::Message::encode_to_vec(self).into()
    }

    /// Decodes a report from another master. Returns `None` if it is malformed.
    pub fn from_bytes(bytes: Bytes) -> Option<HashWord> {
        prost::Message::decode(bytes).ok()
    }
}

impl Checkpoint {
    /// Evaluates a replica's hash `own`, computed with hash algorithm `version`.
    pub fn judge(&self, own: Option<StateDigest>, version: u32) -> Verdict {
        let voters: BTreeSet<u64> = self.voters.iter().copied().collect();
        let mut found: BTreeMap<StateDigest, BTreeSet<u64>> = BTreeMap::new();
        for word in self.words.iter().filter(|word| word.version == version && voters.contains(&word.node_id))
        {
            if let Some(digest) = StateDigest::from_slice(&word.hash) {
                found.entry(digest).or_default().insert(word.node_id);
            }
        }
        let majority = found.iter().find(|(_, of)| of.len() * 2 > voters.len()).map(|(digest, _)| *digest);
        match (majority, own) {
            (Some(majority), Some(own)) if majority != own => Verdict::Odd { majority },
            (Some(_), _) => Verdict::Sound,
            (None, own) => {
                let others = found.keys().filter(|digest| own.is_some_and(|own| own != **digest)).count();
                if found.len() > 1 || others > 0 { Verdict::Undecided } else { Verdict::Sound }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(number: u8) -> StateDigest {
        StateDigest([number; 32])
    }

    fn word(node_id: u64, version: u32, number: u8) -> HashWord {
        HashWord { node_id, version, hash: Bytes::copy_from_slice(&digest(number).0) }
    }

    fn checkpoint(words: &[(u64, u32, u8)], voters: u64) -> Checkpoint {
        let words = words.iter().map(|(node_id, version, number)| word(*node_id, *version, *number));
        Checkpoint { of: 1, words: words.collect(), voters: (1..=voters).collect() }
    }

    #[test]
    fn any_replica_that_differs_from_the_majority_is_divergent() {
        let one = checkpoint(&[(1, 1, 7), (2, 1, 8), (3, 1, 8)], 3);
        assert_eq!(one.judge(Some(digest(7)), 1), Verdict::Odd { majority: digest(8) });
        assert_eq!(one.judge(Some(digest(8)), 1), Verdict::Sound);
        // A replica that reported too late, or that is not a voter.
        assert_eq!(one.judge(Some(digest(9)), 1), Verdict::Odd { majority: digest(8) });
        assert_eq!(one.judge(None, 1), Verdict::Sound);
    }

    #[test]
    fn without_a_majority_no_replica_is_stopped() {
        let two = checkpoint(&[(1, 1, 7), (2, 1, 8)], 3);
        assert_eq!(two.judge(Some(digest(7)), 1), Verdict::Undecided);
        assert_eq!(two.judge(Some(digest(8)), 1), Verdict::Undecided);
        assert_eq!(checkpoint(&[(1, 1, 7)], 3).judge(Some(digest(8)), 1), Verdict::Undecided);
        assert_eq!(checkpoint(&[(1, 1, 7)], 3).judge(Some(digest(7)), 1), Verdict::Sound);
        assert_eq!(checkpoint(&[], 3).judge(Some(digest(7)), 1), Verdict::Sound);
        let even = checkpoint(&[(1, 1, 7), (2, 1, 7), (3, 1, 8), (4, 1, 8)], 4);
        assert_eq!(even.judge(Some(digest(7)), 1), Verdict::Undecided);
    }

    #[test]
    fn hashes_of_another_version_or_from_non_voters_are_ignored() {
        let mixed = checkpoint(&[(1, 1, 7), (2, 2, 8), (3, 2, 8)], 3);
        assert_eq!(mixed.judge(Some(digest(7)), 1), Verdict::Sound);
        assert_eq!(mixed.judge(Some(digest(9)), 2), Verdict::Odd { majority: digest(8) });
        let strangers = checkpoint(&[(1, 1, 7), (8, 1, 9), (9, 1, 9), (9, 1, 9)], 3);
        assert_eq!(strangers.judge(Some(digest(7)), 1), Verdict::Sound);
        let mut short = checkpoint(&[(1, 1, 7), (2, 1, 7)], 3);
        short.words[1].hash = Bytes::from_static(b"short");
        assert_eq!(short.judge(Some(digest(7)), 1), Verdict::Sound);
    }
}
