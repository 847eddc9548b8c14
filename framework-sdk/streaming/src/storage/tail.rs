//! The tail of a stream: a bounded sample of its committed rows, as drivers serve it and leave it in a register.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

/// The register that a driver writes when it exits.
pub const TAIL_KEY: &str = "tail";
pub const MAX_TAIL_ROWS: usize = 100;
/// Of the rows' values. With their other fields, they fit into a register.
const MAX_TAIL_BYTES: usize = 48 << 10;

/// The latest sampled rows, oldest first.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct OutputTail {
    pub rows: VecDeque<TailRow>,
    /// The last committed batch that the driver knew.
    pub last_batch: u64,
    /// A batch after the last row was left out, or its sample was lost.
    pub is_outdated: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TailRow {
    pub batch: u64,
    pub committed_at_ms: u64,
    /// A value is cut, or the last columns are missing.
    pub truncated: bool,
    /// An object by column name. Kept as raw JSON, so that no number is rounded.
    pub values: Box<RawValue>,
}

/// The body of a read-only request to a driver. The response is the JSON of a `Result<OutputTail, String>`.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TailQuery {
    pub after_batch: u64,
    pub limit: usize,
}

impl TailQuery {
    /// Asks for the latest `limit` rows of the batches after `after_batch`.
    pub fn new(after_batch: u64, limit: usize) -> Self {
        Self { after_batch, limit }
    }
}

impl OutputTail {
    /// Adds later rows, and drops the oldest ones beyond the bounds.
    pub(crate) fn append(&mut self, rows: impl IntoIterator<Item = TailRow>) {
        self.rows.extend(rows);

        let mut bytes: usize = self.rows.iter().map(|row| row.values.get().len()).sum();
        while self.rows.len() > MAX_TAIL_ROWS || bytes > MAX_TAIL_BYTES {
            bytes -= self.rows.pop_front().map_or(0, |row| row.values.get().len());
        }
    }

    /// Returns the rows that a query asks for.
    #[must_use]
    pub fn select(mut self, query: TailQuery) -> Self {
        self.rows.retain(|row| row.batch > query.after_batch);
        let surplus = self.rows.len().saturating_sub(query.limit);
        self.rows.drain(..surplus);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::register::MAX_REGISTER_BYTES;

    #[test]
    fn a_full_tail_has_the_latest_rows_and_fits_a_register() {
        for bytes in [1, MAX_TAIL_BYTES / MAX_TAIL_ROWS, 8 << 10] {
            let mut tail = OutputTail::default();
            for batch in u64::MAX - 300..=u64::MAX {
                let values = RawValue::from_string("1".repeat(bytes)).unwrap();
                tail.append([TailRow { batch, committed_at_ms: u64::MAX, truncated: false, values }]);
            }

            assert_eq!(tail.rows.len(), MAX_TAIL_ROWS.min(MAX_TAIL_BYTES / bytes));
            assert_eq!(tail.rows.back().unwrap().batch, u64::MAX);
            assert!(serde_json::to_vec(&tail).unwrap().len() <= MAX_REGISTER_BYTES);
        }
    }

    #[test]
    fn a_stored_tail_opens_whole_and_is_queried() {
        let stored = include_str!("../../../../tests/fixtures/stream-tail-1/tail.json");
        let tail: OutputTail = serde_json::from_str(stored).unwrap();
        assert_eq!(serde_json::to_string(&tail).unwrap(), stored.trim_end());

        for (after, limit, expected) in [(0, 9, vec![3, 5]), (0, 1, vec![5]), (3, 9, vec![5]), (5, 9, vec![])]
        {
            let selected = tail.clone().select(TailQuery::new(after, limit));
            assert_eq!(selected.rows.iter().map(|row| row.batch).collect::<Vec<_>>(), expected);
        }
    }
}
