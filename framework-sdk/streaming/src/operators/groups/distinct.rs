//! The set of values of a distinct aggregate, packed in their stored encoding.
//!
//! Equal values have equal encodings, so a value is added, written and merged as bytes, without an allocation. The
//! values are in insertion order, also in state files, whose readers accept any order.

use std::hash::{BuildHasher, Hasher};
use std::sync::LazyLock;

use foldhash::quality::RandomState;
use hashbrown::HashTable;
use serde::{Deserialize, Serialize};

use super::encoding::{Reader, write_unsigned, write_value};
use super::never_rehash;
use crate::language::value::Value;

/// A set of up to this many values is searched without an index.
const MAX_UNINDEXED_VALUES: usize = 8;

static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::default);

/// Where a value starts, in 40 bits.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed)]
struct Offset {
    low: u32,
    high: u8,
}

impl Offset {
    #[inline]
    fn new(offset: usize) -> Self {
        let high = u8::try_from(offset as u64 >> u32::BITS).expect("a set is far smaller than 1 TiB");
        Self { low: offset as u32, high }
    }

    #[inline]
    fn get(self) -> usize {
        ((u64::from(self.high) << u32::BITS) | u64::from(self.low)) as usize
    }
}

/// A set of values. Two spellings of an interval or of JSON are two values.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<Value>", into = "Vec<Value>")]
pub(crate) struct DistinctValues {
    bytes: Vec<u8>,
    len: usize,
    /// Has all values, or no capacity.
    index: HashTable<Offset>,
}

impl DistinctValues {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the values in insertion order.
    pub(crate) fn values(&self) -> impl Iterator<Item = Value> {
        let mut reader = Reader(&self.bytes);
        std::iter::from_fn(move || {
            let mut value = Value::Null;
            reader.read_value()?.assign_to(&mut value);
            Some(value)
        })
    }

    /// Returns whether the values are of a type that can spell one value in several ways.
    pub(crate) fn has_spellings(&self) -> bool {
        matches!(self.values().next(), Some(Value::Interval(_) | Value::Json(_)))
    }

    /// Returns the size of the values in a state file.
    pub(crate) fn stored_bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>() + self.bytes.capacity() + self.index.allocation_size()
    }

    #[inline]
    pub(crate) fn insert(&mut self, value: &Value) {
        let start = self.bytes.len();
        write_value(value, &mut self.bytes);
        self.keep_if_new(start);
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        if self.len == 0 {
            self.clone_from(other);
        } else {
            split_values(&other.bytes).for_each(|encoded| self.insert_encoded(encoded));
        }
    }

    /// Merges a set that [`Self::write`] or a version before 0.3.0 wrote. Its values must have been checked.
    pub(super) fn merge_stored(&mut self, reader: &mut Reader<'_>) -> Option<()> {
        let count = usize::try_from(reader.read_unsigned()?).ok()?;
        // The union is at least as large as either set.
        if count > self.index.capacity().max(MAX_UNINDEXED_VALUES) {
            self.rebuild_index(count);
        }

        for _ in 0..count {
            let before = *reader;
            reader.read_value()?;
            self.insert_encoded(reader.since(before));
        }
        Some(())
    }

    /// Appends the postcard encoding of the values as a sequence.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        write_unsigned(self.len as u64, out);
        out.extend_from_slice(&self.bytes);
    }

    #[inline]
    fn insert_encoded(&mut self, encoded: &[u8]) {
        if let Some(hash) = self.find_vacancy(encoded, self.bytes.len()) {
            let start = self.bytes.len();
            self.bytes.extend_from_slice(encoded);
            self.index_last(hash, start);
        }
    }

    /// Indexes the value that was appended at `start`, or removes it if the set has it already.
    #[inline]
    fn keep_if_new(&mut self, start: usize) {
        match self.find_vacancy(&self.bytes[start..], start) {
            Some(hash) => self.index_last(hash, start),
            None => self.bytes.truncate(start),
        }
    }

    /// Returns the hash of a value, unless it is among those before the offset `end`.
    #[inline]
    fn find_vacancy(&self, encoded: &[u8], end: usize) -> Option<u64> {
        let hash = hash_value(encoded);
        let is_present = if self.index.capacity() == 0 {
            split_values(&self.bytes[..end]).any(|found| found == encoded)
        } else {
            // No encoding is a prefix of another.
            self.index.find(hash, |offset| self.bytes[offset.get()..].starts_with(encoded)).is_some()
        };
        (!is_present).then_some(hash)
    }

    #[inline]
    fn index_last(&mut self, hash: u64, start: usize) {
        self.len += 1;
        if self.index.len() < self.index.capacity() {
            self.index.insert_unique(hash, Offset::new(start), never_rehash);
        } else if self.len > MAX_UNINDEXED_VALUES {
            // Rebuilding is most of the work for a growing set, and a small index wastes little.
            self.rebuild_index(if self.len < 1 << 12 { 3 * self.len } else { self.len });
        }
    }

    /// Unlike a rehash, this frees the old index first and reads the values sequentially.
    #[inline(never)]
    fn rebuild_index(&mut self, capacity: usize) {
        self.index = HashTable::new();
        self.index = HashTable::with_capacity(capacity);

        let mut start = 0;
        for encoded in split_values(&self.bytes) {
            self.index.insert_unique(hash_value(encoded), Offset::new(start), never_rehash);
            start += encoded.len();
        }
    }
}

impl From<Vec<Value>> for DistinctValues {
    fn from(values: Vec<Value>) -> Self {
        let mut set = Self::default();
        values.iter().for_each(|value| set.insert(value));
        set
    }
}

impl From<DistinctValues> for Vec<Value> {
    fn from(set: DistinctValues) -> Self {
        set.values().collect()
    }
}

impl PartialEq for DistinctValues {
    fn eq(&self, other: &Self) -> bool {
        let is_in_other = |encoded| other.find_vacancy(encoded, other.bytes.len()).is_none();
        self.len == other.len && split_values(&self.bytes).all(is_in_other)
    }
}

impl Eq for DistinctValues {}

#[inline]
fn split_values(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut reader = Reader(bytes);
    std::iter::from_fn(move || {
        let before = reader;
        reader.read_value()?;
        Some(reader.since(before))
    })
}

#[inline]
fn hash_value(encoded: &[u8]) -> u64 {
    let mut hasher = HASHER.build_hasher();
    hasher.write(encoded);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::testing::seeds;

    fn random_values(rng: &mut SmallRng) -> Vec<Value> {
        let spread: i64 = 1 << rng.random_range(0..9);
        let count = rng.random_range(0..2 * spread);
        let random_value = |_| {
            let number: i64 = rng.random_range(-spread..spread);
            match rng.random_range(0..4) {
                0 => Value::Int(number),
                1 => Value::Decimal(i128::from(number) << 70),
                2 => Value::float(number as f64 / 3.0).unwrap(),
                _ => Value::Text("é".repeat(number.unsigned_abs() as usize)),
            }
        };
        (0..count).map(random_value).collect()
    }

    #[test]
    fn a_set_agrees_with_the_b_tree_of_a_release_and_exchanges_files_with_it() {
        for seed in seeds(30) {
            let rng = &mut SmallRng::seed_from_u64(seed);
            let mut set = DistinctValues::default();
            let mut reference = BTreeSet::new();
            for _ in 0..6 {
                let values = random_values(rng);
                reference.extend(values.iter().cloned());
                match rng.random_range(0..3) {
                    0 => values.iter().for_each(|value| set.insert(value)),
                    1 => set.merge(&values.into()),
                    _ => {
                        let stored = postcard::to_vec(&BTreeSet::from_iter(values)).unwrap();
                        set.merge_stored(&mut Reader(&stored)).unwrap();
                    }
                }

                let mut written = Vec::new();
                set.write(&mut written);
                assert_eq!(set.len(), reference.len(), "seed {seed}");
                assert_eq!(set.values().count(), reference.len(), "seed {seed}");
                assert_eq!(
                    postcard::from_bytes::<BTreeSet<Value>>(&written).unwrap(),
                    reference,
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn an_offset_can_be_beyond_4_gib() {
        assert_eq!(Offset::new(0xab_1234_5678).get(), 0xab_1234_5678);
    }
}
