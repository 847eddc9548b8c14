//! Finds out which requests are really missing, when every WAL with unread data is blocked at a sequence gap.
//!
//! The gap at which a WAL is blocked does not tell. Some of its requests may be in another WAL, behind the gap of
//! another sender, and skipping them would drop them as duplicates.

use std::collections::BTreeMap;

use super::dedup::{MAX_SENDERS, SenderSequences, SequenceGap};
use crate::storage::wal::block::{InvalidBlockHeader, WalLine, parse_lines};

/// A survey reads the whole backlog, so it also covers senders that block no WAL yet, up to this many in all.
const MAX_SURVEYED_SENDERS: usize = 1_000;

/// The gap at which each WAL is blocked, by the WAL's index.
pub(super) type BlockedWals = BTreeMap<usize, SequenceGap>;

/// The highest number at which scans have found a gap of each sender. All lower ones were acknowledged by then, so no
/// later scan can miss them for being in flight.
#[derive(Clone, Debug, Default)]
pub(super) struct KnownGaps(BTreeMap<String, u64>);

impl KnownGaps {
    pub(super) fn record<'a>(&mut self, gaps: impl IntoIterator<Item = &'a SequenceGap>) {
        for gap in gaps {
            let highest = self.0.entry(gap.sender.clone()).or_default();
            *highest = gap.found.max(*highest);
        }
    }

    pub(super) fn covers(&self, gap: &SequenceGap) -> bool {
        self.0.get(&gap.sender).is_some_and(|highest| gap.found <= *highest)
    }

    /// Forgets the gaps that their senders have passed, and all if there are too many. That only delays a skip.
    pub(super) fn prune(&mut self, senders: &SenderSequences) {
        self.0.retain(|sender, highest| senders.last_number(sender) < *highest);
        if self.0.len() > MAX_SENDERS {
            self.0.clear();
        }
    }
}

/// Why the WALs are blocked.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Diagnosis {
    /// No WAL holds any of these requests.
    Missing(Vec<SequenceGap>),
    /// The first request of this gap was stored after a later one, so it can never be reached.
    Reordered(SequenceGap),
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct StoredRequest {
    number: u64,
    wal: usize,
}

/// A search of the unread data for each sender's lowest number that is not a duplicate.
pub(super) struct GapSurvey<'a> {
    senders: &'a SenderSequences,
    blocked: &'a BlockedWals,
    lowest: BTreeMap<String, StoredRequest>,
}

impl<'a> GapSurvey<'a> {
    pub(super) fn new(senders: &'a SenderSequences, blocked: &'a BlockedWals) -> Self {
        let lowest = blocked
            .iter()
            .map(|(wal, gap)| (gap.sender.clone(), StoredRequest { number: gap.found, wal: *wal }))
            .collect();
        Self { senders, blocked, lowest }
    }

    /// Notes the requests in a part of a WAL. Returns the length of its complete lines.
    ///
    /// # Errors
    /// If the bytes are not valid WAL data.
    pub(super) fn observe(&mut self, wal: usize, bytes: &[u8]) -> Result<usize, InvalidBlockHeader> {
        for line in parse_lines(bytes) {
            let WalLine::Block(header, _) = line? else { continue };
            let Some((sender, number)) = header.sender else { continue };
            if number <= self.senders.last_number(&sender) {
                continue;
            }

            let request = StoredRequest { number, wal };
            if let Some(lowest) = self.lowest.get_mut(&sender) {
                *lowest = request.min(*lowest);
            } else if self.lowest.len() < MAX_SURVEYED_SENDERS {
                self.lowest.insert(sender, request);
            }
        }

        Ok(memchr::memrchr(b'\n', bytes).map_or(0, |end| end + 1))
    }

    /// Returns the result, once all unread data has been observed.
    pub(super) fn diagnose(self) -> Diagnosis {
        if let Some(gap) = self.find_reordered() {
            return Diagnosis::Reordered(gap.clone());
        }

        let gaps = self.lowest.into_iter().map(|(sender, lowest)| {
            let missing = self.senders.last_number(&sender) + 1;
            SequenceGap { sender, missing, found: lowest.number }
        });
        Diagnosis::Missing(gaps.filter(|gap| gap.missing < gap.found).collect())
    }

    /// Returns the gap to give up if every WAL waits for a request that is stored, which is a deadlock.
    fn find_reordered(&self) -> Option<&SequenceGap> {
        if self.blocked.values().any(|gap| self.lowest[&gap.sender].number > gap.missing) {
            return None;
        }

        // Following the waits leads into a cycle. A WAL that only waits for that cycle need not lose anything.
        let mut waiting = self.blocked.values().next()?;
        for _ in 0..self.blocked.len() {
            waiting = self.blocked.get(&self.lowest[&waiting.sender].wal)?;
        }
        self.blocked.values().filter(|gap| gap.sender == waiting.sender).min_by_key(|gap| gap.found)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::super::dedup::WalCursor;
    use super::*;
    use crate::connectors::source::scan::ScanLimits;
    use crate::storage::wal::block::encode;

    /// Encodes a request such as `b3`, which is also its only record.
    fn encode_request(request: &str) -> Vec<u8> {
        let (sender, number) = request.split_at(1);
        encode(Some((sender.to_owned(), number.parse().unwrap())), request.as_bytes()).unwrap().0
    }

    fn diagnose(senders: &SenderSequences, blocked: &BlockedWals, unread: &[&[u8]]) -> Diagnosis {
        let mut survey = GapSurvey::new(senders, blocked);
        for (wal, mut bytes) in unread.iter().copied().enumerate() {
            while !bytes.is_empty() {
                let length = survey.observe(wal, &bytes[..bytes.len().min(70)]).unwrap();
                bytes = &bytes[length..];
            }
        }
        survey.diagnose()
    }

    /// Reads the WALs to their ends, skipping every gap. Returns the sorted records.
    fn read_with_skips(wals: &[Vec<u8>]) -> Vec<String> {
        let mut unread = Vec::from_iter(wals.iter().map(Vec::as_slice));
        let mut senders = SenderSequences::default();
        let mut left = ScanLimits { records: 1000, bytes: 1 << 20 };
        let mut chunks = Vec::new();

        while unread.iter().any(|bytes| !bytes.is_empty()) {
            let chunks_before = chunks.len();
            let mut blocked = BlockedWals::new();
            for (wal, bytes) in unread.iter_mut().enumerate() {
                let mut log = WalCursor { name: String::new(), offset: 0, records: 0, end: 0 };
                let gap = log.consume(bytes, &mut senders, &mut left, &mut chunks).unwrap();
                blocked.extend(gap.map(|gap| (wal, gap)));
                *bytes = &bytes[usize::try_from(log.offset).unwrap()..];
            }
            if chunks.len() > chunks_before {
                continue;
            }

            let gaps = match diagnose(&senders, &blocked, &unread) {
                Diagnosis::Missing(gaps) => gaps,
                Diagnosis::Reordered(gap) => vec![gap],
            };
            assert!(!gaps.is_empty(), "{blocked:?} would stay blocked");
            for gap in &gaps {
                senders.skip(gap);
            }
        }

        let mut records = Vec::new();
        for line in chunks.iter().flat_map(|chunk| parse_lines(&chunk.data)) {
            if let WalLine::Record(record) = line.unwrap() {
                records.push(String::from_utf8(record.to_vec()).unwrap());
            }
        }
        records.sort();
        records
    }

    #[test]
    fn every_stored_request_is_read_once_whichever_others_are_lost() {
        for seed in 0..500 {
            let mut random = StdRng::seed_from_u64(seed);
            let mut wals = vec![Vec::new(); 3];
            let mut numbers = [("a", 0), ("b", 0), ("c", 40)];
            let mut stored = BTreeSet::new();

            for _ in 0..30 {
                let (sender, number) = &mut numbers[random.random_range(0..3)];
                *number += 1;
                let request = format!("{sender}{number}");

                // The request is lost, stored once, or stored again by a retry.
                for _ in 0..random.random_range(0..3) {
                    wals[random.random_range(0..3)].extend(encode_request(&request));
                    stored.insert(request.clone());
                }
            }

            assert_eq!(read_with_skips(&wals), Vec::from_iter(stored), "seed {seed}");
        }
    }

    #[test]
    fn a_known_gap_does_not_cover_requests_that_were_sent_after_it_was_found() {
        let gap = |found| SequenceGap { sender: "a".to_owned(), missing: 1, found };
        let mut senders = SenderSequences::default();
        let mut known = KnownGaps::default();

        known.record(&[gap(5), gap(3)]);
        known.prune(&senders);
        assert_eq!([4, 5, 6].map(|found| known.covers(&gap(found))), [true, true, false]);

        senders.skip(&gap(6));
        known.prune(&senders);
        assert!(!known.covers(&gap(5)));
    }

    #[test]
    fn a_reordered_request_costs_other_senders_nothing() {
        let wals = ["b3", "a2 a1 b1 b2"].map(|wal| wal.split(' ').flat_map(encode_request).collect());
        assert_eq!(read_with_skips(&wals), ["a2", "b1", "b2", "b3"]);
    }
}
