//! Output order: by window and then key, or for sessions by key and then start.
//!
//! Groups are compared by *normalized keys*, whose byte order is that of `Value`. No normalized key is a prefix of
//! another.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;

use super::encoding::{PackedValue, Reader};
use super::records::load;
use super::{Group, GroupId, GroupTable, PREFETCH_GROUPS};

/// The start of a normalized key, as integers.
type Prefix = (u64, u64, u64);

impl GroupTable {
    /// Sorts groups into output order.
    pub(crate) fn sort(&self, ids: &mut [GroupId]) {
        let mut keys = Vec::new();
        let with_prefix = |id: &GroupId| (self.find_prefix(*id, &mut keys), *id);
        let mut entries: Vec<(Prefix, GroupId)> = ids.iter().map(with_prefix).collect();
        entries.sort_unstable_by_key(|entry| entry.0);

        for tied in entries.chunk_by_mut(|a, b| a.0 == b.0).filter(|tied| tied.len() > 1) {
            // Each prefix is replaced by where the rest of its key is in `keys`.
            keys.clear();
            for (place, id) in tied.iter_mut() {
                let start = keys.len();
                self.write_normalized(*id, &mut keys);
                keys.drain(start..start + size_of::<Prefix>());
                *place = (start as u64, keys.len() as u64, 0);
            }
            tied.sort_unstable_by_key(|((start, end, _), _)| &keys[*start as usize..*end as usize]);
        }

        for (id, (_, sorted)) in ids.iter_mut().zip(entries) {
            *id = sorted;
        }
    }

    /// Replaces `key` with the normalized key of a group, followed by zeros, and returns its prefix.
    #[inline]
    fn find_prefix(&self, id: GroupId, key: &mut Vec<u8>) -> Prefix {
        key.clear();
        self.write_normalized(id, key);
        key.extend([0; size_of::<Prefix>()]);

        let word = |at| u64::from_be_bytes(load(key, at));
        (word(0), word(8), word(16))
    }

    fn write_normalized(&self, id: GroupId, out: &mut Vec<u8>) {
        let (start_ms, key) = self.records.identity(id);
        if !self.layout.has_sessions {
            out.extend(normalize(start_ms));
        }

        write_normalized_key(key, out);
        if self.layout.has_sessions {
            out.extend(normalize(start_ms));
        }
    }
}

/// Appends the normalized form of a packed key.
pub(in crate::operators) fn write_normalized_key(key: &[u8], out: &mut Vec<u8>) {
    let mut reader = Reader(key);
    while let (Some(tag), Some(value)) = (reader.0.first(), reader.read_value()) {
        out.push(*tag);
        match value {
            PackedValue::Null => {}
            PackedValue::Bool(v) => out.push(v.into()),
            PackedValue::Int(v) | PackedValue::Time(v) | PackedValue::TimeMicros(v) => {
                out.extend(normalize(v))
            }
            PackedValue::Date(v) => out.extend(normalize(v.into())),
            PackedValue::Interval(v) => {
                out.extend((v.span_micros() ^ i128::MIN).to_be_bytes());
                out.extend(normalize(v.months.into()));
                out.extend(normalize(v.days.into()));
            }
            PackedValue::Decimal(v) | PackedValue::ScaledDecimal { units: v, .. } => {
                out.extend((v ^ i128::MIN).to_be_bytes())
            }
            PackedValue::Float(v) => {
                let bits = v.get().to_bits().cast_signed();
                out.extend(normalize(if bits < 0 { bits ^ i64::MAX } else { bits }));
            }
            PackedValue::Text(text) | PackedValue::Json(text) => {
                // UTF-8 has no byte 0xff, so adding one frees 0 to be the terminator.
                out.extend(text.iter().map(|byte| byte + 1));
                out.push(0);
            }
        }
    }
}

fn normalize(number: i64) -> [u8; 8] {
    (number ^ i64::MIN).to_be_bytes()
}

/// Merges the sorted groups of several tables.
pub(crate) fn merge_sorted<'a>(
    runs: Vec<(&'a GroupTable, &'a [GroupId])>,
) -> impl Iterator<Item = Group<'a>> {
    let mut heads = BinaryHeap::new();
    for (run, (table, ids)) in runs.iter().enumerate().filter(|(_, (_, ids))| !ids.is_empty()) {
        let mut key = Vec::new();
        // Most comparisons end within the prefix.
        let prefix = table.find_prefix(ids[0], &mut key);
        heads.push(Reverse((prefix, key, run, 0)));
    }

    std::iter::from_fn(move || {
        let mut head = heads.peek_mut()?;
        let Reverse((prefix, key, run, position)) = &mut *head;
        let (table, ids) = runs[*run];
        let (id, rest) = ids[*position..].split_first()?;
        if *position % PREFETCH_GROUPS == 0 {
            table.records.prefetch(rest.iter().take(PREFETCH_GROUPS).copied());
        }

        *position += 1;
        match rest.first() {
            Some(next) => *prefix = table.find_prefix(*next, key),
            None => drop(PeekMut::pop(head)),
        }
        Some(table.records.get(*id))
    })
}
