//! Sorting and limiting of a finite job's output.
//!
//! A row is kept as two byte strings: a *normalized key*, whose byte order is the order of the rows, and its encoded
//! values. With a limit, a buffer holds at most twice the rows that can still be written.

mod top_rows;

use serde::{Deserialize, Serialize};

pub(super) use self::top_rows::{RecordRanker, TopRows};
use super::Overflow;
use super::pipeline::index_of;
use crate::language::job::{Order, SortKey};
use crate::language::value::{Column, Value};

/// The compiled `[order]` of a job.
#[derive(Clone)]
pub(crate) struct Sorter {
    keys: Vec<(usize, SortKey)>,
    /// The columns that are written.
    outputs: Vec<usize>,
    offset: u64,
    /// The number of rows up to the last one that is written.
    end: u64,
}

/// The rows that may be among the first `capacity` in the order. Those with equal keys are in input order.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SortBuffer {
    capacity: u64,
    rows: Vec<PackedRow>,
    /// Whether the first `capacity` rows are sorted, so that the last of them bounds the keys that can still matter.
    #[serde(skip)]
    is_truncated: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PackedRow {
    #[serde(with = "byte_string")]
    key: Box<[u8]>,
    #[serde(with = "byte_string")]
    values: Box<[u8]>,
}

/// Copies bytes at once. Serde would otherwise visit each of them.
mod byte_string {
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(bytes)
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Box<[u8]>, D::Error> {
        <&[u8]>::deserialize(deserializer).map(Box::from)
    }
}

impl Sorter {
    /// The rows to sort have `columns`, and then those named in `precise` again, with more places. These break the ties
    /// that rounding makes.
    pub(super) fn new(order: &Order, columns: &[Column], precise: &[String]) -> Self {
        let mut keys = Vec::new();
        for key in &order.by {
            keys.push((index_of(columns, &key.column), key.clone()));
            if let Some(position) = precise.iter().position(|name| *name == key.column) {
                keys.push((columns.len() + position, key.clone()));
            }
        }

        Self {
            keys,
            outputs: (0..columns.len()).filter(|index| !order.drop.contains(&columns[*index].name)).collect(),
            offset: order.offset,
            end: order.limit.map_or(u64::MAX, |limit| limit.saturating_add(order.offset)),
        }
    }

    pub(super) fn output_columns(&self) -> &[usize] {
        &self.outputs
    }

    pub(super) fn new_buffer(&self) -> SortBuffer {
        SortBuffer { capacity: self.end, rows: Vec::new(), is_truncated: false }
    }

    pub(super) fn add(&self, buffer: &mut SortBuffer, row: &[Value]) {
        let mut key = Vec::new();
        for (index, sort_key) in &self.keys {
            write_normalized(&row[*index], sort_key, &mut key);
        }
        if !buffer.admits(&key) {
            return;
        }

        let values: Vec<&Value> = self.outputs.iter().map(|index| &row[*index]).collect();
        let values = postcard::serialize_with_flavor(&values, Vec::with_capacity(64))
            .expect("values always serialize");
        buffer.push(PackedRow { key: key.as_slice().into(), values: values.as_slice().into() });
    }

    /// Returns the rows to write, in order.
    pub(super) fn list_rows(
        &self,
        buffer: &SortBuffer,
    ) -> impl Iterator<Item = Result<Vec<Value>, Overflow>> {
        let mut rows: Vec<&PackedRow> = buffer.rows.iter().collect();
        rows.sort_by(|left, right| left.key.cmp(&right.key));
        rows.truncate(to_usize(self.end));

        let rows = rows.into_iter().skip(to_usize(self.offset));
        rows.map(|row| postcard::from_bytes(&row.values).map_err(|_| Overflow))
    }
}

impl SortBuffer {
    /// Adds rows that come later in the input.
    pub(super) fn merge(&mut self, other: Self) {
        for row in other.rows {
            if self.admits(&row.key) {
                self.push(row);
            }
        }
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.rows.iter().map(|row| 2 * size_of::<PackedRow>() + row.key.len() + row.values.len()).sum()
    }

    fn admits(&self, key: &[u8]) -> bool {
        match to_usize(self.capacity).checked_sub(1) {
            Some(last) => !self.is_truncated || *key < *self.rows[last].key,
            None => false,
        }
    }

    fn push(&mut self, row: PackedRow) {
        self.rows.push(row);
        if self.rows.len() / 2 >= to_usize(self.capacity) {
            self.rows.sort_by(|left, right| left.key.cmp(&right.key));
            self.rows.truncate(to_usize(self.capacity));
            self.is_truncated = true;
        }
    }
}

fn to_usize(count: u64) -> usize {
    usize::try_from(count).unwrap_or(usize::MAX)
}

/// Appends the normalized form of a value. No form is a prefix of another one in the same column.
pub(super) fn write_normalized(value: &Value, key: &SortKey, out: &mut Vec<u8>) {
    out.push((value.is_null() != key.nulls_first).into());
    let start = out.len();
    match value {
        Value::Null => {}
        Value::Bool(v) => out.push((*v).into()),
        // A sum of integers beyond 64 bits is a decimal, so one column can have both.
        Value::Int(_) | Value::Decimal(_) => write_integer(value.millionths().unwrap_or_default(), out),
        Value::Time(_) | Value::TimeMicros(_) | Value::Date(_) => {
            write_integer(value.epoch_micros().unwrap_or_default(), out)
        }
        Value::ScaledDecimal { units, .. } => write_integer(*units, out),
        Value::Interval(v) => write_integer(v.span_micros(), out),
        Value::Float(v) => {
            let bits = v.get().to_bits().cast_signed();
            out.extend(if bits < 0 { !bits } else { bits ^ i64::MIN }.to_be_bytes());
        }
        Value::Text(text) | Value::Json(text) => {
            // UTF-8 has no byte 0xff, so adding one frees 0 to be the terminator.
            out.extend(text.bytes().map(|byte| byte + 1));
            out.push(0);
        }
    }

    if key.descending {
        for byte in &mut out[start..] {
            *byte = !*byte;
        }
    }
}

/// Appends a byte that grows with the sign and the length, and then the significant bytes.
fn write_integer(number: i128, out: &mut Vec<u8>) {
    let magnitude = if number < 0 { !number } else { number };
    let length = (i128::BITS - magnitude.leading_zeros()).div_ceil(8) as u8;
    out.push(if number < 0 { 0x7f - length } else { 0x80 + length });
    out.extend(&number.to_be_bytes()[size_of::<i128>() - usize::from(length)..]);
}

#[cfg(test)]
mod tests {
    use std::cmp::Ordering;

    use proptest::prelude::*;

    use super::*;
    use crate::language::value::Type;

    fn rows() -> impl Strategy<Value = Vec<Vec<Value>>> {
        let number = prop_oneof![
            Just(Value::Null),
            (-2i64..2).prop_map(Value::Int),
            (any::<i128>(), 0u32..128).prop_map(|(number, bits)| Value::Decimal(number >> bits)),
        ];
        let text = prop::option::of("[\0aé]{0,2}").prop_map(|text| text.map_or(Value::Null, Value::Text));
        let float = prop_oneof![Just(0.0), -1e300..1e300].prop_map(|number| Value::float(number).unwrap());
        let rows = prop::collection::vec((number, text, float), 0..40);
        rows.prop_map(|rows| (0..).zip(rows).map(|(n, (a, b, c))| vec![a, b, c, Value::Int(n)]).collect())
    }

    fn compare(left: &Value, right: &Value, key: &SortKey) -> Ordering {
        match (left.is_null(), right.is_null()) {
            (false, false) if key.descending => right.compare(left),
            (false, false) => left.compare(right),
            (left, right) if key.nulls_first => right.cmp(&left),
            (left, right) => left.cmp(&right),
        }
    }

    proptest! {
        #[test]
        fn buffers_merged_in_input_order_give_a_stable_sort_within_their_bound(
            rows in rows(),
            keys in prop::collection::vec((0usize..3, any::<bool>(), any::<bool>()), 0..4),
            limit in prop::option::of(0u64..6),
            offset in 0u64..3,
            slot_rows in 1usize..20,
        ) {
            let columns = ["0", "1", "2", "n"].map(|name| Column { name: name.to_owned(), kind: Type::Text });
            let key = |&(index, descending, nulls_first): &(usize, bool, bool)| {
                SortKey { column: index.to_string(), descending, nulls_first }
            };
            let order = Order { by: keys.iter().map(key).collect(), limit, offset, drop: vec!["0".to_owned()] };
            let sorter = Sorter::new(&order, &columns, &[]);

            let mut state = sorter.new_buffer();
            for slot in rows.chunks(slot_rows) {
                let mut delta = sorter.new_buffer();
                slot.iter().for_each(|row| sorter.add(&mut delta, row));
                state.merge(postcard::from_bytes(&postcard::to_vec(&delta).unwrap()).unwrap());
                prop_assert!(limit.is_none_or(|limit| state.rows.len() as u64 <= 2 * (limit + offset)));
            }

            let mut sorted = rows.clone();
            sorted.sort_by(|left, right| {
                let orderings = keys.iter().map(|k| compare(&left[k.0], &right[k.0], &key(k)));
                orderings.fold(Ordering::Equal, Ordering::then)
            });
            let expected = sorted.iter().skip(offset as usize).take(limit.map_or(usize::MAX, to_usize));
            prop_assert!(sorter.list_rows(&state).map(Result::unwrap).eq(expected.map(|row| row[1..].to_vec())));
        }
    }
}
