//! Top-N: the best rows of one key, in order. Merging them in input order gives the best rows of the whole input.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::{PackedRow, to_usize, write_integer, write_normalized};
use crate::language::job::{SortKey, Ties, TopRecords};
use crate::language::value::{Column, Value};
use crate::operators::Overflow;
use crate::operators::accumulate::PRECISE_SCALE;
use crate::operators::pipeline::{index_of, locate_precisely};

/// At most `capacity` rows, sorted by their normalized keys. This is a stored format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TopRows {
    capacity: u64,
    ties: Ties,
    /// The latest rows enter at the front and leave at the back.
    rows: VecDeque<PackedRow>,
}

impl TopRows {
    pub(crate) fn new(capacity: u64, ties: Ties) -> Self {
        Self { capacity, ties, rows: VecDeque::new() }
    }

    /// Adds a row with a normalized key, if it is among the best.
    pub(crate) fn add<'a>(&mut self, key: &[u8], values: impl Iterator<Item = &'a Value>) {
        let Some(position) = self.find_position(key) else { return };
        let values: Vec<&Value> = values.collect();
        let values = postcard::serialize_with_flavor(&values, Vec::with_capacity(64))
            .expect("values always serialize");
        self.insert(position, PackedRow { key: key.into(), values: values.as_slice().into() });
    }

    /// Adds rows that come later in the input. Returns whether any is among the best.
    pub(crate) fn merge(&mut self, other: Self) -> bool {
        // Rows that tie must be added in input order.
        let mut rows = Vec::from(other.rows);
        if self.ties == Ties::Last {
            rows.reverse();
        }

        let mut is_changed = false;
        for row in rows {
            if let Some(position) = self.find_position(&row.key) {
                self.insert(position, row);
                is_changed = true;
            }
        }
        is_changed
    }

    /// Returns the rows, the best first.
    pub(crate) fn list_rows(&self) -> impl Iterator<Item = Result<Vec<Value>, Overflow>> {
        self.rows.iter().map(|row| postcard::from_bytes(&row.values).map_err(|_| Overflow))
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        let content: usize = self.rows.iter().map(|row| row.key.len() + row.values.len()).sum();
        size_of::<Self>() + 2 * self.rows.len() * size_of::<PackedRow>() + content
    }

    fn find_position(&self, key: &[u8]) -> Option<usize> {
        let position = self.rows.partition_point(|row| match self.ties {
            Ties::First => *row.key <= *key,
            Ties::Last => *row.key < *key,
        });
        (position < to_usize(self.capacity)).then_some(position)
    }

    fn insert(&mut self, position: usize, row: PackedRow) {
        self.rows.truncate(to_usize(self.capacity) - 1);
        // Many keys never have a second row.
        if self.rows.is_empty() {
            self.rows.reserve_exact(1);
        }
        self.rows.insert(position, row);
    }
}

/// The compiled `aggregate.rows`: puts records into [`TopRows`], and restores them as the rows of a group.
pub(crate) struct RecordRanker {
    pub(crate) empty: TopRows,
    keys: Vec<(usize, SortKey)>,
    /// The kept columns, and then those at `precise` again, with 18 places.
    pub(crate) stored: Vec<usize>,
    /// The positions of the computed decimals among the kept columns.
    pub(crate) precise: Vec<usize>,
}

impl RecordRanker {
    /// The records have `columns`, and then those named in `precise_inputs` again.
    pub(crate) fn new(spec: &TopRecords, columns: &[Column], precise_inputs: &[String]) -> Self {
        let locate = |name: &str| locate_precisely(columns, precise_inputs, name);
        let keys = spec.ranking.by.iter().map(|key| (locate(&key.column), key.clone())).collect();

        let kept = &spec.columns;
        let precise: Vec<usize> =
            (0..kept.len()).filter(|at| precise_inputs.contains(&kept[*at].name)).collect();
        let mut stored: Vec<usize> = kept.iter().map(|column| index_of(columns, &column.name)).collect();
        stored.extend(precise.iter().map(|at| locate(&kept[*at].name)));
        Self { empty: TopRows::new(spec.ranking.count, spec.ties), keys, stored, precise }
    }

    pub(crate) fn add(&self, top: &mut TopRows, record: &[Value], time: i64) {
        let mut key = Vec::with_capacity(32);
        for (index, sort_key) in &self.keys {
            write_normalized(&record[*index], sort_key, &mut key);
        }

        // Sessions and panes are not merged in input order, but the records of one time are in the same one.
        let time = i128::from(time);
        write_integer(if top.ties == Ties::Last { -time } else { time }, &mut key);
        top.add(&key, self.stored.iter().map(|index| &record[*index]));
    }

    /// Writes a stored record and its number to the start of `row`, and the dividend and the divisor of each computed
    /// decimal to its end.
    pub(crate) fn restore(
        &self,
        mut record: Vec<Value>,
        number: i64,
        row: &mut [Value],
    ) -> Result<(), Overflow> {
        if record.len() != self.stored.len() {
            return Err(Overflow);
        }

        let width = self.stored.len() - self.precise.len();
        row[..width].swap_with_slice(&mut record[..width]);
        row[width] = Value::Int(number);

        let first_ratio = row.len() - 2 * self.precise.len();
        for (ratio, units) in row[first_ratio..].chunks_exact_mut(2).zip(record.drain(width..)) {
            ratio[0] = units;
            ratio[1] = Value::Decimal(PRECISE_SCALE);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::operators::Accumulator;

    #[test]
    fn the_stored_form_does_not_change() {
        const STORED: [u8; 15] = [16, 2, 1, 1, 6, 1, 0, 1, 0x7d, 0xfb, 0, 3, 1, 2, 14];

        let key = SortKey { column: String::new(), descending: false, nulls_first: false };
        let keys = vec![(0, key.clone()), (1, key)];
        let ranker =
            RecordRanker { empty: TopRows::new(2, Ties::Last), keys, stored: vec![2], precise: Vec::new() };
        let mut top = ranker.empty.clone();
        ranker.add(&mut top, &[Value::Null, Value::Bool(true), Value::Int(7)], 1280);

        let accumulator = Accumulator::TopRows(Box::new(top));
        assert_eq!(postcard::to_vec(&accumulator).unwrap(), STORED);
        assert_eq!(postcard::from_bytes::<Accumulator>(&STORED).unwrap(), accumulator);
    }

    proptest! {
        #[test]
        fn slots_merged_in_input_order_give_the_start_of_a_stable_sort(
            keys in prop::collection::vec(0u8..5, 0..40),
            capacity in 1u64..6,
            ties in prop::sample::select(vec![Ties::First, Ties::Last]),
            slot_rows in 1usize..20,
        ) {
            let mut rows: Vec<(u8, Value)> = keys.into_iter().zip((0..).map(Value::Int)).collect();
            let mut state = TopRows::new(capacity, ties);
            for slot in rows.chunks(slot_rows) {
                let mut delta = TopRows::new(capacity, ties);
                slot.iter().for_each(|(key, id)| delta.add(&[*key], std::iter::once(id)));

                let before = state.clone();
                let is_changed = state.merge(postcard::from_bytes(&postcard::to_vec(&delta).unwrap()).unwrap());
                prop_assert_eq!(is_changed, state != before);
            }

            if ties == Ties::Last {
                rows.reverse();
            }
            rows.sort_by_key(|(key, _)| *key);
            let expected = rows.into_iter().take(to_usize(capacity)).map(|(_, id)| vec![id]);
            prop_assert!(state.list_rows().map(Result::unwrap).eq(expected));
        }
    }
}
