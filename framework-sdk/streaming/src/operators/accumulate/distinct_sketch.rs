//! HyperLogLog: an estimate of the number of distinct values, with Ertl's estimator, which needs no table of biases.
//!
//! The state depends only on the set of values, and the estimate uses only operations that IEEE 754 defines exactly,
//! so every host and every replay gives the same number. The hash and the constants are a stored format.

use std::f64::consts::LN_2;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::language::value::Value;

/// The leading bits of a hash, which select its register.
const INDEX_BITS: u32 = 14;
/// The standard error is `1.04 / sqrt(REGISTERS)`.
const REGISTERS: usize = 1 << INDEX_BITS;
const MAX_RANK: u8 = (u64::BITS - INDEX_BITS + 1) as u8;
/// Up to this many hashes are kept, so a small group is small and exact.
const MAX_HASHES: usize = 1024;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DistinctSketch {
    /// In ascending order.
    Hashes(#[serde(deserialize_with = "read_hashes")] Vec<u64>),
    /// For each register, the greatest rank of a hash: the position of the first 1 after its index.
    Registers(#[serde(deserialize_with = "read_registers")] Vec<u8>),
}

impl Default for DistinctSketch {
    fn default() -> Self {
        Self::Hashes(Vec::new())
    }
}

impl DistinctSketch {
    pub(super) fn add(&mut self, value: &Value) {
        self.insert(hash_value(&value.to_match_key()));
    }

    pub(super) fn merge(&mut self, other: &Self) {
        match (&mut *self, other) {
            (Self::Registers(ranks), Self::Registers(others)) => {
                ranks.iter_mut().zip(others).for_each(|(rank, other)| *rank = (*rank).max(*other));
            }
            (Self::Hashes(_), Self::Registers(_)) => {
                let hashes = std::mem::replace(self, other.clone());
                self.merge(&hashes);
            }
            (_, Self::Hashes(hashes)) => hashes.iter().for_each(|hash| self.insert(*hash)),
        }
    }

    pub(super) fn estimate(&self) -> i64 {
        let ranks = match self {
            Self::Hashes(hashes) => return hashes.len() as i64,
            Self::Registers(ranks) => ranks,
        };

        let mut counts = [0_u32; MAX_RANK as usize + 1];
        ranks.iter().for_each(|rank| counts[usize::from(*rank)] += 1);

        let size = REGISTERS as f64;
        let used = counts[1..].iter().rev().fold(0.0_f64, |sum, count| (sum + f64::from(*count)) / 2.0);
        let empty = size * weigh_empty_registers(f64::from(counts[0]) / size);
        let estimate = size * size / (2.0 * LN_2 * (used + empty));
        (estimate.round() as i64).max(MAX_HASHES as i64 + 1)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        let content_bytes = match self {
            Self::Hashes(hashes) => hashes.capacity() * size_of::<u64>(),
            Self::Registers(ranks) => ranks.capacity(),
        };
        size_of::<Self>() + content_bytes
    }

    fn insert(&mut self, hash: u64) {
        match self {
            Self::Hashes(hashes) => match hashes.binary_search(&hash) {
                Ok(_) => {}
                Err(position) if hashes.len() < MAX_HASHES => hashes.insert(position, hash),
                Err(_) => {
                    self.merge(&Self::Registers(vec![0; REGISTERS]));
                    self.insert(hash);
                }
            },
            Self::Registers(ranks) => {
                let index = (hash >> (u64::BITS - INDEX_BITS)) as usize;
                let rank = ((hash << INDEX_BITS).leading_zeros() as u8 + 1).min(MAX_RANK);
                ranks[index] = ranks[index].max(rank);
            }
        }
    }
}

/// Returns `x + x^2 + 2 x^4 + 4 x^8 + …` for their share `x`. Even with one used register, 32 terms reach zero.
fn weigh_empty_registers(share: f64) -> f64 {
    let mut sum = share;
    let mut power = share;
    for exponent in 0..u32::BITS {
        power *= power;
        sum += power * f64::from(1_u32 << exponent);
    }
    sum
}

/// All values of a sketch have one type, so that is not hashed.
fn hash_value(value: &Value) -> u64 {
    let number: i128 = match value {
        Value::Text(text) | Value::Json(text) => return hash_bytes(text.as_bytes()),
        Value::Null => 0,
        Value::Bool(value) => (*value).into(),
        Value::Int(number) | Value::Time(number) | Value::TimeMicros(number) => (*number).into(),
        Value::Decimal(units) | Value::ScaledDecimal { units, .. } => *units,
        Value::Float(float) => float.get().to_bits().into(),
        Value::Date(days) => (*days).into(),
        Value::Interval(interval) => interval.span_micros(),
    };
    hash_bytes(&number.to_le_bytes())
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    bytes.chunks(8).fold(mix(bytes.len() as u64), |hash, chunk| {
        let mut word = [0; 8];
        word[..chunk.len()].copy_from_slice(chunk);
        mix(hash ^ u64::from_le_bytes(word))
    })
}

/// One step of SplitMix64.
fn mix(word: u64) -> u64 {
    let word = word.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

fn read_hashes<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u64>, D::Error> {
    let hashes = Vec::<u64>::deserialize(deserializer)?;
    if hashes.len() > MAX_HASHES || !hashes.is_sorted_by(|left, right| left < right) {
        return Err(D::Error::custom("a sketch has invalid hashes"));
    }
    Ok(hashes)
}

fn read_registers<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    let ranks = Vec::<u8>::deserialize(deserializer)?;
    if ranks.len() != REGISTERS || ranks.iter().any(|rank| *rank > MAX_RANK) {
        return Err(D::Error::custom("a sketch has invalid registers"));
    }
    Ok(ranks)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build(numbers: impl Iterator<Item = i64>) -> DistinctSketch {
        let mut sketch = DistinctSketch::default();
        numbers.for_each(|number| sketch.add(&Value::Text(format!("user-{number}"))));
        sketch
    }

    #[test]
    fn small_counts_are_exact_and_large_ones_within_three_standard_errors() {
        for count in [0, 1, 1024] {
            assert_eq!(build((0..count).chain(0..count)).estimate(), count);
        }
        for count in [1025, 5000, 40_000, 200_000] {
            let sketch = build(0..count);
            assert!((sketch.estimate() - count).abs() * 41 < count, "{} for {count}", sketch.estimate());
            assert!(sketch.memory_bytes() < REGISTERS + 64);
        }
    }

    #[test]
    fn the_state_is_independent_of_order_and_partitioning() {
        for (cut, count) in [(20, 50), (600, 1024), (600, 1025), (20, 3000), (2990, 3000), (1500, 3000)] {
            let mut merged = build((cut - 10..count).rev());
            merged.merge(&build(0..cut));
            assert!(merged == build(0..count), "{cut} of {count}");
        }
    }

    #[test]
    fn an_invalid_sketch_is_not_read() {
        use DistinctSketch::{Hashes, Registers};
        for sketch in [Hashes(vec![2, 2]), Registers(vec![1]), Registers(vec![MAX_RANK + 1; REGISTERS])] {
            assert!(postcard::from_bytes::<DistinctSketch>(&postcard::to_vec(&sketch).unwrap()).is_err());
        }
    }
}
