//! The rows of a lookup table, indexed by the columns of its key that a join matches.

use std::borrow::Borrow;
use std::collections::{HashMap, HashSet};
use std::hash::{Hash, Hasher};

use crate::language::job::LookupTable;
use crate::language::value::Value;

/// The values of the rows that have each key, one row after the other.
pub(super) type Index = HashMap<IndexKey, Vec<Value>>;

/// The match keys of one or more columns. A single one needs no allocation.
#[derive(PartialEq, Eq)]
pub(super) enum IndexKey {
    Single(Value),
    Composite(Box<[Value]>),
}

impl Borrow<[Value]> for IndexKey {
    fn borrow(&self) -> &[Value] {
        match self {
            Self::Single(value) => std::slice::from_ref(value),
            Self::Composite(values) => values,
        }
    }
}

impl Hash for IndexKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        Borrow::<[Value]>::borrow(self).hash(state);
    }
}

pub(super) struct DuplicateKey;

pub(super) struct IndexBuilder {
    pub(super) index: Index,
    /// The number of rows whose first key column is not null. It is the same for all joins with a table.
    pub(super) row_count: u64,
    matched_keys: usize,
    /// For a table that has only its key, how many columns of the key a join appends.
    appended_keys: Option<usize>,
    /// The positions of the key's other columns among the table's `columns`.
    other_keys: Vec<usize>,
    /// The whole keys, if the index has only a part of them.
    seen: HashSet<Vec<Value>>,
}

impl IndexBuilder {
    pub(super) fn new(table: &LookupTable, matched_keys: usize) -> Self {
        let other_keys = table.list_keys().into_iter().skip(matched_keys);
        let other_keys = other_keys.filter_map(|key| table.find_column(key)).collect();
        let appended_keys = table.has_only_key.then_some(table.columns.len());
        Self {
            index: Index::new(),
            row_count: 0,
            matched_keys,
            appended_keys,
            other_keys,
            seen: HashSet::new(),
        }
    }

    /// Adds a row: the matched columns of its key, and then the columns that the table declares.
    pub(super) fn add(&mut self, mut row: Vec<Value>) -> Result<(), DuplicateKey> {
        row.extend_from_within(..self.appended_keys.unwrap_or(0));
        let mut key: Vec<Value> =
            row.drain(..self.matched_keys).map(|value| value.to_match_key().into_owned()).collect();
        if !key[0].is_null() {
            self.row_count += 1;
        }
        // A null matches no record.
        if key.iter().any(Value::is_null) {
            return Ok(());
        }

        let is_partial = !self.other_keys.is_empty();
        let others = self.other_keys.iter().map(|index| row[*index].to_match_key().into_owned());
        if is_partial && !self.seen.insert(key.iter().cloned().chain(others).collect()) {
            return Err(DuplicateKey);
        }

        let key =
            if key.len() == 1 { IndexKey::Single(key.remove(0)) } else { IndexKey::Composite(key.into()) };
        let rows = self.index.entry(key).or_default();
        if rows.is_empty() {
            *rows = row;
        } else if is_partial {
            rows.append(&mut row);
        } else if self.appended_keys.is_none() {
            return Err(DuplicateKey);
        }
        Ok(())
    }
}

/// Returns whether `new` has at least as many rows as `old` for each key.
pub(super) fn covers(new: &Index, old: &Index) -> bool {
    old.iter().all(|(key, rows)| new.get(key).is_some_and(|new_rows| new_rows.len() >= rows.len()))
}
