//! Unchanged values: the fields of a mirror's rows that are [`UNCHANGED_VALUE`], because the source did not log them.
//!
//! Such a field takes the last value of its key in the batch, or else the one in the table. That costs a sort for each
//! column, so the driver finds the columns that need it while it loads the batch.

use std::collections::BTreeSet;

use super::sql::{literal, quoted};
use crate::language::job::{UNCHANGED_VALUE, list_unchanged_forms};

/// The start of the message for a row whose unchanged value is not known.
const NO_VALUE: &str = "the change has Debezium's placeholder for";

/// Returns the message of [`UnchangedColumn::resolve`], if the server's `message` about a failed cast quotes it.
pub(super) fn unquote_no_value(message: &str) -> Option<&str> {
    let input = message.split_once(": \"")?.1;
    input.starts_with(NO_VALUE).then(|| input.strip_suffix('"').unwrap_or(input))
}

/// Finds the columns in which staged rows have an unchanged value.
#[derive(Default)]
pub(super) struct UnchangedFinder {
    /// The start of a line that the next chunk continues.
    partial: Vec<u8>,
    /// By their position in a staged row.
    pub(super) columns: BTreeSet<usize>,
}

impl UnchangedFinder {
    pub(super) fn scan(&mut self, chunk: &[u8]) {
        for piece in chunk.split_inclusive(|byte| *byte == b'\n') {
            self.partial.extend_from_slice(piece);
            let Some(line) = self.partial.strip_suffix(b"\n") else { break };

            let fields = line.split(|byte| *byte == b'\t').enumerate();
            let unchanged = fields.filter(|(_, field)| *field == UNCHANGED_VALUE.as_bytes());
            self.columns.extend(unchanged.map(|(position, _)| position));
            self.partial.clear();
        }
    }
}

/// A column that has unchanged values in one batch.
pub(super) struct UnchangedColumn<'a> {
    pub(super) name: &'a str,
    pub(super) position: usize,
}

impl UnchangedColumn<'_> {
    /// Returns the items of `latest` that hold the last value of a row's key in the batch, and whether it is from a
    /// deletion. `key` and `deletion` are quoted.
    pub(super) fn select_last_value(&self, key: &str, deletion: &str) -> String {
        let column = quoted(self.name);
        let window = format!("OVER (PARTITION BY {key} ORDER BY {}, tepui_row DESC)", is_unchanged(&column));
        format!(
            "first_value({column}) {window} AS {column}, first_value({deletion}) {window} AS {}",
            self.name_deletion()
        )
    }

    /// Returns the column's value for a row of `latest`. `stored_row` selects the table's row, as `target`.
    ///
    /// Plain SQL cannot raise an error. So if there is no value, a cast of the message fails, which rejects the row.
    pub(super) fn resolve(&self, stored_row: &str, key: &str) -> String {
        let column = quoted(self.name);
        let is_unchanged = is_unchanged(&column);
        let is_kept = format!("{} IS NOT TRUE", self.name_deletion());
        let message = literal(&format!(
            "{NO_VALUE} `{}`, and the table has no earlier value; set REPLICA IDENTITY FULL on the source table, and \
             have Debezium snapshot the row with the key ",
            self.name
        ));
        format!(
            "CASE WHEN {is_kept} AND NOT ({is_unchanged}) THEN {column} \
             WHEN {is_kept} AND EXISTS (SELECT {stored_row}) THEN (SELECT target.{column} {stored_row}) \
             WHEN ({message} || ROW({key})::text)::int = 0 THEN NULL END"
        )
    }

    fn name_deletion(&self) -> String {
        quoted(&format!("tepui.deleted.{}", self.position))
    }
}

/// Returns the test for an unchanged value.
pub(super) fn is_unchanged(column: &str) -> String {
    format!("({column}::text IN ({})) IS TRUE", list_unchanged_forms().map(|form| literal(&form)).join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_value_is_reported_without_the_failed_cast() {
        let cast = |input: &str| format!("invalid input syntax for type integer: \"{input}\"");
        let message = format!("{NO_VALUE} `a`, with the key (\"b: \"\"c\")");
        assert_eq!(unquote_no_value(&cast(&message)), Some(message.as_str()));
        assert_eq!(unquote_no_value(&cast("x")), None);
    }

    #[test]
    fn only_whole_fields_count_and_a_chunk_may_end_anywhere() {
        let staged = format!("1\t{UNCHANGED_VALUE}\tx\t\n{UNCHANGED_VALUE}x\t\\N\t\t{UNCHANGED_VALUE}\n");
        for size in [1, 7, staged.len()] {
            let mut finder = UnchangedFinder::default();
            staged.as_bytes().chunks(size).for_each(|chunk| finder.scan(chunk));
            assert_eq!(finder.columns, BTreeSet::from([1, 3]));
        }
    }
}
