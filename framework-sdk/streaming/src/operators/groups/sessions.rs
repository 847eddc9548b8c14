//! Session windows: per key, runs of records that are less than a gap apart.
//!
//! A record can merge two sessions, so their index is ordered, and the sessions of a key are adjacent in it.
//!
//! A session closes when the watermark is a full gap past its last record, and records older than the watermark are
//! dropped. So a later record never touches an emitted session, and replaying all deltas since the last base yields the
//! same sessions.

use super::{GroupId, GroupTable};
use crate::operators::Overflow;

/// An entry of the session index. Keys whose hashes collide are interleaved.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(Rust, packed(2))]
pub(super) struct SessionEntry {
    hash: u32,
    start_ms: i64,
    id: GroupId,
}

impl SessionEntry {
    pub(super) fn new(hash: u64, start_ms: i64, id: GroupId) -> Self {
        // Tests make collisions common.
        Self { hash: if cfg!(test) { hash as u32 % 8 } else { hash as u32 }, start_ms, id }
    }
}

impl GroupTable {
    /// Returns the session for records from `start_ms` to `last_ms`, into which it merges all that they overlap. Calls
    /// may come in any order of time.
    pub(super) fn find_or_insert_session(
        &mut self,
        hash: u64,
        start_ms: i64,
        last_ms: i64,
        key: &[u8],
    ) -> Result<GroupId, Overflow> {
        let reach_ms = self.session_gap_ms - 1;
        let find_overlapping = |table: &Self, max_start_ms| {
            let found = table.find_session(hash, key, max_start_ms);
            found.filter(|id| table.records.get(*id).last_ms.saturating_add(reach_ms) >= start_ms)
        };
        let Some(mut id) = find_overlapping(self, last_ms.saturating_add(reach_ms)) else {
            return Ok(self.insert(hash, start_ms, last_ms, key));
        };

        let last_ms = last_ms.max(self.records.get(id).last_ms);
        let mut indexed_ms = self.records.get(id).start_ms;
        while indexed_ms > start_ms {
            if let Some(earlier) = find_overlapping(self, indexed_ms - 1) {
                let mut accumulators = Vec::new();
                self.layout.write_accumulators(&self.records.get(id), &mut accumulators);
                self.layout.merge(self.records.cells(earlier), &accumulators)?;
                self.remove_one(id);
                id = earlier;
                indexed_ms = self.records.get(earlier).start_ms;
            } else {
                self.sessions.remove(&SessionEntry::new(hash, indexed_ms, id));
                self.sessions.insert(SessionEntry::new(hash, start_ms, id));
                indexed_ms = start_ms;
            }
        }

        self.records.set_times(id, indexed_ms, last_ms);
        Ok(id)
    }

    /// Replaces updated sessions by the latest session of each of their keys. With `keeps_earlier`, they stay too.
    ///
    /// The latest one counts even if its time is unconfirmed: its row may have been written, and an earlier total must
    /// not replace that.
    pub(super) fn select_current_sessions(&self, ids: &mut Vec<GroupId>, keeps_earlier: bool) {
        let earlier = if keeps_earlier { ids.clone() } else { Vec::new() };
        for id in ids.iter_mut() {
            let (start_ms, key) = self.records.identity(*id);
            *id = self.find_session(self.hash(start_ms, key), key, i64::MAX).unwrap_or(*id);
        }

        ids.extend(earlier);
        ids.sort_unstable();
        ids.dedup();
    }

    /// Returns the latest session of `key` that starts by `max_start_ms`.
    fn find_session(&self, hash: u64, key: &[u8], max_start_ms: i64) -> Option<GroupId> {
        let bound = SessionEntry::new(hash, max_start_ms, GroupId::MAX);
        let earlier = self.sessions.range(..=bound).rev();
        earlier
            .take_while(|entry| entry.hash == bound.hash)
            .map(|entry| entry.id)
            .find(|id| self.records.identity(*id).1 == key)
    }
}
