//! The table of seen keys: the keys and times of one shard's kept rows, packed into pages, with a hash index.
//!
//! A key can be kept many times, `within` apart, so the hash also covers the *period* of its time. That bounds the
//! entries with one hash, and a lookup probes at most two periods.
//!
//! Expired keys are removed in bulk, at a constant cost per key. Until then they are not listed, and they can match
//! only late rows, which are never looked up.

use std::hash::{BuildHasher, Hasher};

use foldhash::quality::RandomState;
use hashbrown::HashTable;

use crate::operators::groups::encoding::{PackedValue, Reader};
use crate::operators::groups::never_rehash;

/// A larger key has a page to itself.
const PAGE_BYTES: usize = 1 << u16::BITS;
/// The length of a period, as a multiple of `within`.
const PERIOD_FACTOR: i64 = 8;
/// Number of keys whose cache misses are overlapped.
const PREFETCH_KEYS: usize = 32;

/// A row's key and time, in the encoding of state files: postcard's, of the encoded values and the time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SeenKey<'a> {
    /// The postcard encoding of the key's values, as a sequence.
    pub(crate) values: &'a [u8],
    time_ms: i64,
    pub(crate) encoded: &'a [u8],
}

impl<'a> SeenKey<'a> {
    /// Takes a key from the front of `bytes`. Returns `None` at their end, or if the key is invalid.
    #[inline]
    pub(crate) fn read(bytes: &mut &'a [u8]) -> Option<Self> {
        let start = Reader(bytes);
        let mut reader = start;
        let length = usize::try_from(reader.read_unsigned()?).ok()?;
        let values = reader.0.split_off(..length)?;
        let time_ms = reader.read_i64()?;

        *bytes = reader.0;
        Some(Self { values, time_ms, encoded: reader.since(start) })
    }

    #[inline]
    pub(super) fn has_null(self) -> bool {
        // Most keys have one value, and a null is one byte.
        if let [1, _, _, ..] = self.values {
            return false;
        }

        let mut reader = Reader(self.values);
        let count = reader.read_unsigned().unwrap_or(0);
        (0..count).map_while(|_| reader.read_value()).any(|value| matches!(value, PackedValue::Null))
    }

    /// Lists consecutive keys, which must be valid.
    pub(crate) fn list(mut bytes: &'a [u8]) -> impl Iterator<Item = Self> + Clone {
        std::iter::from_fn(move || Self::read(&mut bytes))
    }
}

/// A key, and the position of its row in a slot.
#[derive(Clone, Copy)]
pub(crate) struct NumberedKey<'a> {
    pub(crate) key: SeenKey<'a>,
    pub(crate) position: usize,
}

#[derive(Clone, Copy)]
#[repr(Rust, packed(2))]
struct KeyAddress {
    page: u32,
    offset: u16,
}

#[derive(Default)]
pub(crate) struct SeenKeys {
    within_ms: Option<i64>,
    /// In insertion order.
    pages: Vec<Vec<u8>>,
    len: usize,
    hasher: RandomState,
    /// Lacks the restored keys until [`Self::index_restored`].
    index: HashTable<KeyAddress>,
    earliest_ms: Option<i64>,
    latest_ms: Option<i64>,
    /// Keys up to this time have expired.
    cutoff_ms: Option<i64>,
    has_expired_any: bool,
    /// The number and the latest time of the keys that the last compaction has left.
    compacted_len: usize,
    compacted_latest_ms: Option<i64>,
}

impl SeenKeys {
    pub(super) fn new(within_ms: Option<i64>) -> Self {
        Self { within_ms, ..Self::default() }
    }

    /// Includes the expired keys that are not yet removed, unless all have expired.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(crate) fn key_bytes(&self) -> usize {
        self.pages.iter().map(Vec::len).sum()
    }

    /// Returns whether a key has ever expired in this table.
    pub(crate) fn has_expired_any(&self) -> bool {
        self.has_expired_any
    }

    /// Lists the keys that have not expired, in insertion order.
    pub(crate) fn list(&self) -> impl Iterator<Item = SeenKey<'_>> + Clone {
        let keys = self.pages.iter().flat_map(|page| SeenKey::list(page));
        keys.filter(|key| Some(key.time_ms) > self.cutoff_ms)
    }

    /// Adds keys that were kept before. They are indexed later, all at once, so that the index need not grow in steps.
    pub(crate) fn restore(&mut self, keys: &[NumberedKey<'_>]) {
        for NumberedKey { key, .. } in keys {
            self.push(*key);
        }
    }

    pub(crate) fn index_restored(&mut self) {
        if self.index.len() < self.len {
            self.rebuild_index(self.len);
        }
    }

    /// Adds each key that matches no earlier one, and returns the positions of the others.
    pub(crate) fn deduplicate(&mut self, keys: &[NumberedKey<'_>]) -> Vec<usize> {
        self.index_restored();

        let mut duplicates = Vec::new();
        let mut hashes = [0; PREFETCH_KEYS];
        for keys in keys.chunks(PREFETCH_KEYS) {
            let hashes = &mut hashes[..keys.len()];
            for (hash, numbered) in hashes.iter_mut().zip(keys) {
                *hash = self.hash_key(numbered.key);
            }
            prefetch(&self.index, hashes.iter().copied());

            for (hash, numbered) in hashes.iter().zip(keys) {
                if self.has_match(numbered.key, *hash) {
                    duplicates.push(numbered.position);
                } else {
                    self.insert(numbered.key, *hash);
                }
            }
        }
        duplicates
    }

    /// Forgets the keys up to `cutoff_ms`.
    pub(crate) fn expire(&mut self, cutoff_ms: i64) {
        self.cutoff_ms = Some(cutoff_ms);
        if self.earliest_ms.is_none_or(|earliest_ms| earliest_ms > cutoff_ms) {
            return;
        }
        self.has_expired_any = true;

        // The keys that were added since the last compaction pay for the next, or else those that it has left.
        let has_grown = self.len() >= self.compacted_len + self.compacted_len / 2;
        if has_grown || self.compacted_latest_ms <= self.cutoff_ms {
            self.compact();
        }
    }

    #[inline]
    fn has_match(&self, key: SeenKey<'_>, own_hash: u64) -> bool {
        let is_match = |address: &KeyAddress| {
            let seen = self.get(*address);
            let distance_ms = seen.time_ms.abs_diff(key.time_ms);
            seen.values == key.values
                && self.within_ms.is_none_or(|within| distance_ms < within.unsigned_abs())
        };
        if self.index.find(own_hash, is_match).is_some() {
            return true;
        }

        let Some(within_ms) = self.within_ms else { return false };
        let own_period = self.period_of(key.time_ms);
        [-within_ms, within_ms].into_iter().any(|shift_ms| {
            let period = self.period_of(key.time_ms.saturating_add(shift_ms));
            period != own_period && self.index.find(self.hash(key.values, period), is_match).is_some()
        })
    }

    #[inline]
    fn insert(&mut self, key: SeenKey<'_>, hash: u64) {
        if self.index.len() == self.index.capacity() {
            self.rebuild_index(self.len + self.len / 2 + 1);
        }
        let address = self.push(key);
        self.index.insert_unique(hash, address, never_rehash);
    }

    /// Appends a key without indexing it.
    #[inline]
    fn push(&mut self, key: SeenKey<'_>) -> KeyAddress {
        match self.pages.last() {
            Some(page) if page.len() + key.encoded.len() <= PAGE_BYTES => {}
            Some(_) => self.pages.push(Vec::with_capacity(PAGE_BYTES)),
            // The first page grows on demand, so that a small table stays small.
            None => self.pages.push(Vec::new()),
        }

        let page = self.pages.len() - 1;
        let offset = self.pages[page].len();
        self.pages[page].extend_from_slice(key.encoded);
        self.len += 1;

        self.earliest_ms = Some(self.earliest_ms.map_or(key.time_ms, |ms| ms.min(key.time_ms)));
        self.latest_ms = self.latest_ms.max(Some(key.time_ms));
        KeyAddress { page: page as u32, offset: offset as u16 }
    }

    /// Removes the expired keys, one page at a time, so that the table never holds two copies of the others.
    fn compact(&mut self) {
        let mut pages = std::mem::take(&mut self.pages);
        if self.latest_ms <= self.cutoff_ms {
            pages.clear();
        }
        self.earliest_ms = None;
        self.latest_ms = None;
        self.len = 0;

        for page in pages {
            for key in SeenKey::list(&page) {
                if Some(key.time_ms) > self.cutoff_ms {
                    self.push(key);
                }
            }
        }

        self.compacted_len = self.len;
        self.compacted_latest_ms = self.latest_ms;
        self.rebuild_index(self.len + self.len / 2);
    }

    /// Unlike a rehash, this frees the old index first and reads the keys sequentially.
    #[cold]
    fn rebuild_index(&mut self, capacity: usize) {
        self.index = HashTable::new();
        let mut index = HashTable::with_capacity(capacity);

        let mut entries = Vec::new();
        for (page, bytes) in (0..).zip(&self.pages) {
            entries.clear();
            let mut offset = 0;
            for key in SeenKey::list(bytes) {
                entries.push((self.hash_key(key), KeyAddress { page, offset: offset as u16 }));
                offset += key.encoded.len();
            }

            for entries in entries.chunks(PREFETCH_KEYS) {
                prefetch(&index, entries.iter().map(|(hash, _)| *hash));
                for (hash, address) in entries {
                    index.insert_unique(*hash, *address, never_rehash);
                }
            }
        }
        self.index = index;
    }

    #[inline]
    fn get(&self, address: KeyAddress) -> SeenKey<'_> {
        let mut bytes = &self.pages[address.page as usize][address.offset as usize..];
        SeenKey::read(&mut bytes).expect("keys are checked when they are read")
    }

    #[inline]
    fn period_of(&self, time_ms: i64) -> i64 {
        self.within_ms.map_or(0, |within| time_ms.div_euclid(within.saturating_mul(PERIOD_FACTOR)))
    }

    #[inline]
    fn hash_key(&self, key: SeenKey<'_>) -> u64 {
        self.hash(key.values, self.period_of(key.time_ms))
    }

    #[inline]
    fn hash(&self, values: &[u8], period: i64) -> u64 {
        let mut hasher = self.hasher.build_hasher();
        hasher.write(values);
        hasher.write_i64(period);
        hasher.finish()
    }
}

/// These probes are independent, so their cache misses overlap.
#[inline]
fn prefetch(index: &HashTable<KeyAddress>, hashes: impl Iterator<Item = u64>) {
    std::hint::black_box(hashes.filter_map(|hash| index.find(hash, |_| true)).count());
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encode(keys: &[(Vec<u8>, i64)]) -> Vec<u8> {
        keys.iter().flat_map(|key| postcard::to_vec(key).unwrap()).collect()
    }

    fn deduplicate(table: &mut SeenKeys, keys: &[(Vec<u8>, i64)]) -> Vec<usize> {
        let encoded = encode(keys);
        let numbered = SeenKey::list(&encoded).zip(0..).map(|(key, position)| NumberedKey { key, position });
        table.deduplicate(&numbered.collect::<Vec<_>>())
    }

    #[test]
    fn keys_are_found_in_any_page() {
        let length = |n: u16| if n.is_multiple_of(100) { PAGE_BYTES / 2 + 1 } else { 150 };
        let keys: Vec<_> = (0..400).map(|n: u16| (n.to_le_bytes().repeat(length(n)), 0)).collect();
        let mut table = SeenKeys::new(None);
        assert_eq!(deduplicate(&mut table, &keys), [0usize; 0]);
        assert_eq!(deduplicate(&mut table, &keys), (0..400).collect::<Vec<usize>>());
    }

    #[test]
    fn restored_keys_are_found_and_need_no_larger_index() {
        let keys: Vec<_> = (0..700).map(|n: u16| (n.to_le_bytes().to_vec(), 0)).collect();
        let mut table = SeenKeys::new(None);
        deduplicate(&mut table, &keys[..690]);

        let mut restored = SeenKeys::new(None);
        restored.restore(&table.list().map(|key| NumberedKey { key, position: 0 }).collect::<Vec<_>>());
        assert_eq!(restored.len(), 690);
        assert_eq!(deduplicate(&mut restored, &keys), (0..690).collect::<Vec<usize>>());
        assert_eq!(restored.index.capacity(), table.index.capacity());
    }

    #[test]
    fn memory_follows_the_keys_that_have_not_expired() {
        let mut table = SeenKeys::new(Some(100));
        for time_ms in 0..2000i64 {
            deduplicate(&mut table, &[(time_ms.to_le_bytes().to_vec(), time_ms)]);
            table.expire(time_ms - 100);
            assert!(table.len() <= 150, "{} keys at {time_ms}", table.len());
        }
        table.expire(1999);
        assert!(table.is_empty() && table.pages.is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(100))]
        #[test]
        fn the_table_agrees_with_a_list_of_all_kept_keys(
            within_ms in 1i64..12,
            batches in prop::collection::vec((prop::collection::vec((0u8..5, 1i64..120), 0..40), 0i64..50), 1..12),
        ) {
            let mut table = SeenKeys::new(Some(within_ms));
            let mut kept: Vec<(Vec<u8>, i64)> = Vec::new();
            let mut watermark_ms = -100;
            for (rows, advance_ms) in batches {
                // None of them is late.
                let keys: Vec<_> =
                    rows.iter().map(|(key, ahead)| (vec![*key], watermark_ms - within_ms + ahead)).collect();
                let mut expected = Vec::new();
                for (position, key) in keys.iter().enumerate() {
                    if kept.iter().any(|seen| seen.0 == key.0 && (seen.1 - key.1).abs() < within_ms) {
                        expected.push(position);
                    } else {
                        kept.push(key.clone());
                    }
                }
                prop_assert_eq!(deduplicate(&mut table, &keys), expected);

                watermark_ms += advance_ms;
                let cutoff_ms = watermark_ms - 2 * within_ms;
                table.expire(cutoff_ms);
                let live: Vec<_> = kept.iter().filter(|seen| seen.1 > cutoff_ms).cloned().collect();
                prop_assert_eq!(table.list().flat_map(|key| key.encoded).copied().collect::<Vec<_>>(), encode(&live));
                prop_assert_eq!(table.is_empty(), live.is_empty());
            }
        }
    }
}
