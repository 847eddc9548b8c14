//! Delta encoding of a register's value: the ranges that it shares with its previous value, and the bytes between them.
//!
//! [`ValueDelta::apply`] is part of the log's format. Only the leader searches, so any release may change how.

use std::ops::Range;

/// The base is indexed in blocks of this size, which is also the shortest copy.
const BLOCK_BYTES: usize = 8;
/// Matches of this length are found first. In a list of similar rows, short ones would pair each row with a wrong one.
const LONG_MATCH_BYTES: usize = 128;
/// Bounds the time that a dissimilar value takes from the leader. What is not searched stays literal.
const MAX_LOOKUPS: usize = 16 * 1024;

/// A value, expressed through a base.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ValueDelta {
    /// Three numbers for each copy: how many literal bytes precede it, its offset in the base, and its length.
    #[prost(uint64, repeated, tag = "1")]
    pub copies: Vec<u64>,
    /// The bytes that are not copied. Those that precede no copy end the value.
    #[prost(bytes = "vec", tag = "2")]
    pub literals: Vec<u8>,
}

impl ValueDelta {
    /// Returns the delta from `base` to `value`, in linear time.
    pub fn between(base: &[u8], value: &[u8]) -> Self {
        let mut index = BlockIndex::new(base);
        let mut matches = Vec::new();
        let mut searched = 0;
        for long in index.find_matches(value, 0..value.len(), LONG_MATCH_BYTES) {
            matches.extend(index.find_matches(value, searched..long.in_value.start, BLOCK_BYTES));
            searched = long.in_value.end;
            matches.push(long);
        }
        matches.extend(index.find_matches(value, searched..value.len(), BLOCK_BYTES));

        let mut delta = Self::default();
        let mut encoded = 0;
        for SharedRange { in_value, base_offset } in matches {
            let literal = &value[encoded..in_value.start];
            delta.literals.extend_from_slice(literal);
            delta.copies.extend([literal.len(), base_offset, in_value.len()].map(|number| number as u64));
            encoded = in_value.end;
        }
        delta.literals.extend_from_slice(&value[encoded..]);
        delta
    }

    /// Returns the value, or `None` if the delta does not fit `base` or yields more than `max_bytes`.
    pub fn apply(&self, base: &[u8], max_bytes: usize) -> Option<Vec<u8>> {
        let mut parts = Vec::new();
        let mut literals = self.literals.as_slice();
        for copy in self.copies.chunks(3) {
            let number = |index: usize| usize::try_from(*copy.get(index)?).ok();
            let (literal, rest) = literals.split_at_checked(number(0)?)?;
            parts.push(literal);
            parts.push(base.get(number(1)?..)?.get(..number(2)?)?);
            literals = rest;
        }
        parts.push(literals);

        let length = parts.iter().map(|part| part.len()).fold(0, usize::saturating_add);
        (length <= max_bytes).then(|| parts.concat())
    }
}

struct SharedRange {
    in_value: Range<usize>,
    base_offset: usize,
}

/// Hash table of the blocks of a base. A collision loses a block, which can only make the delta larger.
struct BlockIndex<'a> {
    base: &'a [u8],
    offsets: Vec<usize>,
    lookups: usize,
}

impl<'a> BlockIndex<'a> {
    fn new(base: &'a [u8]) -> Self {
        let blocks = base.len() / BLOCK_BYTES;
        let mut index = Self { base, offsets: vec![0; (2 * blocks).next_power_of_two()], lookups: 0 };
        for offset in (0..blocks).map(|block| block * BLOCK_BYTES) {
            let slot = index.find_slot(&base[offset..]);
            index.offsets[slot] = offset;
        }
        index
    }

    /// Hashes the first block of `bytes`, by Fibonacci hashing.
    fn find_slot(&self, bytes: &[u8]) -> usize {
        let block = bytes.first_chunk::<BLOCK_BYTES>().map_or(0, |block| u64::from_le_bytes(*block));
        let hash = block.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        ((hash * self.offsets.len() as u64) >> 32) as usize
    }

    /// Returns disjoint matches of at least `min_bytes` within a range of `value`, in order.
    fn find_matches(&mut self, value: &[u8], range: Range<usize>, min_bytes: usize) -> Vec<SharedRange> {
        let mut matches = Vec::new();
        let mut unmatched = range.start;
        let mut position = range.start;
        while position + min_bytes <= range.end && self.lookups < MAX_LOOKUPS {
            self.lookups += 1;
            let rest = &value[position..range.end];
            let offset = self.offsets[self.find_slot(rest)];
            let (base_before, base_rest) = self.base.split_at(offset);
            if !base_rest.starts_with(&rest[..min_bytes]) {
                position += 1;
                continue;
            }

            let before = count_equal(base_before.iter().rev(), value[unmatched..position].iter().rev());
            let after = count_equal(base_rest.iter(), rest.iter());
            matches.push(SharedRange {
                in_value: position - before..position + after,
                base_offset: offset - before,
            });
            position += after;
            unmatched = position;
        }
        matches
    }
}

fn count_equal<T: PartialEq>(left: impl Iterator<Item = T>, right: impl Iterator<Item = T>) -> usize {
    left.zip(right).take_while(|(left, right)| left == right).count()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    #[test]
    fn a_list_of_similar_rows_that_advances_costs_only_its_new_row() {
        let render = |first: u64| -> Vec<u8> {
            (first..first + 1000)
                .flat_map(|batch| format!("[{batch},null,null,0,null],").into_bytes())
                .collect()
        };
        for first in [1, 500, 9_500, 1_000_000] {
            let bytes = ValueDelta::between(&render(first), &render(first + 1)).encoded_len();
            assert!(bytes < 50, "{bytes} bytes from batch {first}");
        }
    }

    #[test]
    fn a_delta_that_does_not_fit_is_rejected() {
        let apply = |copies: &[u64]| {
            ValueDelta { copies: copies.to_vec(), literals: b"<>".to_vec() }.apply(b"base", 5)
        };
        assert_eq!(apply(&[1, 1, 3]).unwrap(), b"<ase>");

        for copies in [[3, 0, 1], [0, 5, 0], [0, 3, 2], [0, 1, u64::MAX], [0, 0, 4]] {
            assert_eq!(apply(&copies), None, "{copies:?}");
        }
        assert_eq!(apply(&[0, 0]), None);
    }

    proptest! {
        #[test]
        fn any_edits_round_trip(
            base in vec(0_u8..3, 0..1000),
            edits in vec((0_usize..1000, 0_usize..300, vec(0_u8..4, 0..20)), 0..6),
        ) {
            let mut value = Vec::new();
            for (offset, length, inserted) in edits {
                value.extend(base.iter().copied().skip(offset).take(length).chain(inserted));
            }

            let restored = ValueDelta::between(&base, &value).apply(&base, value.len());
            prop_assert_eq!(restored, Some(value));
        }
    }
}
