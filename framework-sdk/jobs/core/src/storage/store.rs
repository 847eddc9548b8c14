//! Write queue and space accounting of the registers.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use tepui_proto::registers::{
    MAX_BATCH_BYTES, MAX_BATCH_WRITES, MAX_SCOPE_BYTES, MAX_SCOPE_REGISTERS, REGISTER_OVERHEAD_BYTES,
};

use crate::io::Write;

/// Usage at which histories are dropped, and at which launches and scheduled runs wait. The rest is headroom for
/// results, so that a write never fails for lack of space.
pub(crate) const HISTORY_LIMIT_PERCENT: usize = 70;
pub(crate) const LAUNCH_LIMIT_PERCENT: usize = 80;

pub(crate) type Change = (String, Option<Bytes>);

#[derive(Default)]
pub(crate) struct RecordStore {
    sizes: BTreeMap<String, usize>,
    total_bytes: usize,
    queue: VecDeque<Write>,
    last_write_bytes: usize,
}

impl RecordStore {
    pub(crate) fn contains(&self, key: &str) -> bool {
        self.sizes.contains_key(key)
    }

    pub(crate) fn used_percent(&self) -> usize {
        (self.sizes.len() * 100 / MAX_SCOPE_REGISTERS).max(self.total_bytes * 100 / MAX_SCOPE_BYTES)
    }

    /// Records the size of a key's value, or its deletion.
    pub(crate) fn account(&mut self, key: &str, value_bytes: Option<usize>) {
        self.total_bytes -= self.sizes.remove(key).unwrap_or(0);
        if let Some(value_bytes) = value_bytes {
            let size = key.len() + value_bytes + REGISTER_OVERHEAD_BYTES;
            self.total_bytes += size;
            self.sizes.insert(key.to_owned(), size);
        }
    }

    /// Queues changes in one write if they fit in one, and otherwise in order.
    pub(crate) fn enqueue(&mut self, mut changes: Vec<Change>) {
        changes.retain(|(key, value)| value.is_some() || self.contains(key));
        let size = |(_, value): &Change| value.as_ref().map_or(0, Bytes::len);
        if !changes.is_empty() {
            self.make_room(changes.len(), changes.iter().map(size).sum());
        }

        for change in changes {
            self.make_room(1, size(&change));
            self.last_write_bytes += size(&change);
            self.account(&change.0, change.1.as_ref().map(Bytes::len));
            if let Some(write) = self.queue.back_mut() {
                write.records.push(change);
            }
        }
    }

    fn make_room(&mut self, keys: usize, bytes: usize) {
        let has_keys = self.queue.back().is_some_and(|write| write.records.len() + keys <= MAX_BATCH_WRITES);
        if !has_keys || self.last_write_bytes + bytes > MAX_BATCH_BYTES {
            self.queue.push_back(Write::default());
            self.last_write_bytes = 0;
        }
    }

    pub(crate) fn pop_write(&mut self) -> Option<Write> {
        self.queue.pop_front()
    }
}
