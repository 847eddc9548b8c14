//! Term boundaries: the committed entries at which the leader changed. They outlive the purge of the log.
//!
//! A fork begins with an election, so the entries around it contradict what the other side has committed. A snapshot
//! carries them, because it would otherwise replace the only copy of those entries unnoticed.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::survey::are_forked;
use crate::codec::LogIdRecord;

/// A term takes three: its first entry, its first command and its last entry.
const MAX_ENTRIES: usize = 3 * 128;
/// Peers accept 16 KiB of headers.
const MAX_HEADER_BYTES: usize = 12 << 10;

/// The entries, with a checksum for each term's first command: a leader that has forgotten its term gives the same IDs
/// to other commands.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TermBoundaries(BTreeMap<LogIdRecord, Option<u32>>);

impl TermBoundaries {
    /// Adds a committed entry, and forgets the oldest beyond the limit.
    pub(crate) fn insert(&mut self, id: LogIdRecord, checksum: Option<u32>) {
        let stored = self.0.entry(id).or_default();
        *stored = stored.or(checksum);

        if self.0.len() > MAX_ENTRIES {
            self.0.pop_first();
        }
    }

    pub(crate) fn extend(&mut self, other: &Self) {
        for (id, checksum) in &other.0 {
            self.insert(*id, *checksum);
        }
    }

    /// Returns whether no log can hold the entries of both.
    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        self.0.iter().any(|(id, checksum)| {
            let checksums = checksum.zip(other.0.get(id).copied().flatten());
            checksums.is_some_and(|(own, theirs)| own != theirs)
                || other.0.keys().any(|theirs| are_forked(*id, *theirs))
        })
    }

    /// Returns the newest entries that fit.
    pub(crate) fn to_header(&self) -> String {
        let mut header = String::new();
        for (LogIdRecord { term, node, index }, checksum) in self.0.iter().rev() {
            let checksum = checksum.map(|checksum| checksum.to_string()).unwrap_or_default();
            let item = format!("{term}.{node}.{index}.{checksum},");
            if header.len() + item.len() > MAX_HEADER_BYTES {
                break;
            }
            header.push_str(&item);
        }
        header
    }

    /// Skips malformed items, which prove nothing.
    pub(crate) fn from_header(text: &str) -> Self {
        Self(text.split(',').take(MAX_ENTRIES).filter_map(parse_item).collect())
    }
}

fn parse_item(item: &str) -> Option<(LogIdRecord, Option<u32>)> {
    let mut parts = item.split('.');
    let term = parts.next()?.parse().ok()?;
    let node = parts.next()?.parse().ok()?;
    let index = parts.next()?.parse().ok()?;
    Some((LogIdRecord { term, node, index }, parts.next()?.parse().ok()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_conflict_with_every_entry_that_their_log_lacks() {
        let own = TermBoundaries::from_header("1.1.9.,3.2.10.,3.2.11.77,3.2.20.,5.1.21.");
        for (other, expected) in [
            ("1.1.5.,1.1.9.,3.2.15.,6.3.40.", false),
            ("3.2.11.77", false),
            ("3.2.11.", false),
            ("1.1.10,x.1.10.", false),
            ("1.1.10.", true),
            ("2.3.7.", true),
            ("4.3.30.", true),
            ("3.2.11.78", true),
        ] {
            let other = TermBoundaries::from_header(other);
            assert_eq!([own.conflicts_with(&other), other.conflicts_with(&own)], [expected; 2], "{other:?}");
        }
    }

    #[test]
    fn the_newest_entries_are_kept_and_sent() {
        for node in [1, u64::MAX] {
            let mut boundaries = TermBoundaries::default();
            for index in 0..1_000 {
                boundaries.insert(LogIdRecord { term: index, node, index }, Some(u32::MAX));
            }

            let header = boundaries.to_header();
            assert_eq!(boundaries.0.len(), MAX_ENTRIES);
            assert!(header.starts_with("999.") && header.len() <= MAX_HEADER_BYTES);
            assert_eq!(TermBoundaries::from_header(&header) == boundaries, node == 1);
        }
    }
}
