//! Snapshot policy: counts the entries and bytes applied since the last snapshot and signals when the next one is due.
//! Also tracks the log size for purging.
//!
//! A large state is snapshotted less often, so that the bytes written for a snapshot never greatly exceed the bytes
//! logged since the previous one. Other modules take the snapshot and purge the log.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

/// Snapshots smaller than this many bytes do not lengthen the snapshot interval.
const SMALL: u64 = 16 << 20;
/// Distance between marks, in bytes of commands.
const STEP: u64 = 1 << 20;
/// Maximum number of marks. Beyond it, every second mark is dropped.
const MARKS: usize = 4096;

/// Counters that trigger snapshots and log purges.
#[derive(Debug)]
pub(crate) struct Meter {
    every_entries: u64,
    every_bytes: u64,
    entries: AtomicU64,
    bytes: AtomicU64,
    /// Size of the last snapshot in bytes.
    size: AtomicU64,
    marks: Mutex<Marks>,
    due: Notify,
}

/// Entries and bytes applied since the last snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Counted {
    entries: u64,
    bytes: u64,
}

/// Sparse index from log index to the cumulative bytes of commands up to that entry.
#[derive(Debug, Default)]
struct Marks {
    total: u64,
    list: VecDeque<(u64, u64)>,
}

impl Meter {
    pub(crate) fn new(every_entries: u64, every_bytes: u64) -> Meter {
        Meter {
            every_entries,
            every_bytes,
            entries: AtomicU64::new(0),
            bytes: AtomicU64::new(0),
            size: AtomicU64::new(0),
            marks: Mutex::default(),
            due: Notify::new(),
        }
    }

    /// Counts applied entries up to `last_index` and their bytes. Signals `due` when a limit is reached.
    pub(crate) fn applied(&self, last_index: u64, entries: usize, bytes: usize) {
        self.marks().count(last_index, bytes as u64);
        let entries = self.entries.fetch_add(entries as u64, Ordering::Relaxed) + entries as u64;
        let bytes = self.bytes.fetch_add(bytes as u64, Ordering::Relaxed) + bytes as u64;
        let size = Some(self.size.load(Ordering::Relaxed)).filter(|size| *size >= SMALL).unwrap_or(0);
        if bytes >= self.every_bytes.max(size) || (entries >= self.every_entries && bytes >= size / 4) {
            self.due.notify_one();
        }
    }

    /// Resets the counters when a snapshot starts, and returns their previous values.
    pub(crate) fn reset(&self) -> Counted {
        Counted {
            entries: self.entries.swap(0, Ordering::Relaxed),
            bytes: self.bytes.swap(0, Ordering::Relaxed),
        }
    }

    /// Restores the counters after a snapshot failed for lack of space. The snapshot stays due, and each applied entry
    /// signals that again.
    pub(crate) fn did_not_fit(&self, counted: Counted) {
        self.entries.fetch_add(counted.entries, Ordering::Relaxed);
        self.bytes.fetch_add(counted.bytes, Ordering::Relaxed);
    }

    /// Records the size of a snapshot that was written or installed.
    pub(crate) fn took(&self, size: u64) {
        self.size.store(size, Ordering::Relaxed);
    }

    /// Resolves when a snapshot is due.
    pub(crate) async fn due(&self) {
        self.due.notified().await;
    }

    /// Returns the last entry that can be purged while keeping at least `keep` bytes, counting only entries that this
    /// process applied.
    pub(crate) fn excess(&self, keep: u64) -> Option<u64> {
        let marks = self.marks();
        let end = marks.total.checked_sub(keep)?;
        let behind = marks.list.partition_point(|(_, before)| *before <= end);
        marks.list.get(behind.checked_sub(1)?).map(|(index, _)| *index)
    }

    /// Records that the log was purged through `upto`.
    pub(crate) fn purged(&self, upto: u64) {
        let mut marks = self.marks();
        while marks.list.front().is_some_and(|(index, _)| *index <= upto) {
            marks.list.pop_front();
        }
    }

    fn marks(&self) -> MutexGuard<'_, Marks> {
        self.marks.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Marks {
    fn count(&mut self, last_index: u64, bytes: u64) {
        self.total += bytes;
        if self.list.back().is_none_or(|(_, before)| before + STEP <= self.total) {
            self.list.push_back((last_index, self.total));
        }
        if self.list.len() > MARKS {
            let mut odd = false;
            self.list.retain(|_| {
                odd = !odd;
                odd
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn either_limit_makes_a_snapshot_due() {
        for (entries, bytes, rings) in [(9, 99, false), (10, 0, true), (1, 100, true)] {
            let meter = Meter::new(10, 100);
            meter.applied(0, entries, bytes);
            assert_eq!(meter.due().now_or_never().is_some(), rings, "{entries} entries, {bytes} bytes");
        }
    }

    #[test]
    fn counting_starts_again_after_a_snapshot() {
        let meter = Meter::new(10, 100);
        meter.applied(8, 9, 0);
        meter.reset();
        meter.applied(17, 9, 0);
        assert!(meter.due().now_or_never().is_none());
    }

    #[test]
    fn a_large_state_is_written_less_often() {
        let rings = |entries, bytes| {
            let meter = Meter::new(10, 100);
            meter.took(40 << 20);
            meter.applied(0, entries, bytes);
            meter.due().now_or_never().is_some()
        };
        assert!(!rings(1, 39 << 20) && rings(1, 40 << 20));
        assert!(!rings(10, 9 << 20) && rings(10, 10 << 20));
    }

    #[test]
    fn purging_keeps_the_requested_bytes() {
        let meter = Meter::new(u64::MAX, u64::MAX);
        assert_eq!(meter.excess(0), None, "nothing was applied");
        for index in 0..100 {
            meter.applied(index, 1, 1 << 20);
        }
        assert_eq!(meter.excess(200 << 20), None);
        // Forty entries of 1 MiB each follow entry 59.
        assert_eq!(meter.excess(40 << 20), Some(59));
        meter.purged(59);
        assert_eq!(meter.excess(40 << 20), None);
        assert_eq!(meter.excess(39 << 20), Some(60));
    }

    #[test]
    fn marks_are_bounded() {
        let meter = Meter::new(u64::MAX, u64::MAX);
        for index in 0..20_000 {
            meter.applied(index, 1, 1 << 20);
        }
        assert!(meter.marks().list.len() <= MARKS);
        let excess = meter.excess(1000 << 20).unwrap();
        assert!((18_000..19_000).contains(&excess), "{excess}");
    }
}
