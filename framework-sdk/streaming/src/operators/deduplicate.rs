//! Deduplication: drops a row if one with the same key, less than `within` away in time, was kept before it.
//!
//! A row that is `within` or more behind the watermark is late. A key is remembered until it can match only late rows,
//! so the result for all other rows does not depend on how the input is cut into batches.
//!
//! ```text
//! rows.rs   a slot's rows while they wait for the decision, and the decision
//! seen.rs   the keys of the kept rows
//! ```

mod rows;
mod seen;

pub(crate) use self::rows::{Duplicates, RowReader, pack_row};
pub(crate) use self::seen::{NumberedKey, SeenKey, SeenKeys};
use super::groups::encoding::{write_signed, write_unsigned, write_value};
use super::pipeline::locate_precisely;
use crate::language::job::{Job, NullKeys};
use crate::language::value::Value;

/// The compiled deduplication of a job.
#[derive(Clone)]
pub(crate) struct Deduplicator {
    keys: Vec<usize>,
    /// The number of columns in a row, without those that the pipeline appends.
    pub(crate) width: usize,
    within_ms: Option<i64>,
    has_event_time: bool,
    nulls: NullKeys,
}

impl Deduplicator {
    /// Returns `None` for a job without deduplication.
    pub(super) fn new(job: &Job) -> Option<Self> {
        let spec = job.deduplicate.as_ref()?;
        let columns = job.pipeline_columns();
        let precise_inputs = job.list_precise_inputs();
        let keys = spec.keys.iter().map(|key| locate_precisely(&columns, &precise_inputs, key)).collect();
        Some(Self {
            keys,
            width: columns.len(),
            within_ms: spec.within_ms,
            nulls: spec.nulls,
            has_event_time: job.source.event_time.is_some(),
        })
    }

    pub(super) fn new_table(&self) -> SeenKeys {
        SeenKeys::new(self.within_ms)
    }

    /// Returns whether a row has a null in its key, unless whole rows are compared.
    #[inline]
    pub(crate) fn lacks_key(&self, row: &[Value]) -> bool {
        (self.nulls == NullKeys::Distinct || self.keys.len() < self.width)
            && self.keys.iter().any(|index| row[*index].is_null())
    }

    /// Returns whether `key` can match another one. If not, it is neither looked up nor stored.
    #[inline]
    pub(crate) fn can_match(&self, key: SeenKey<'_>) -> bool {
        self.nulls == NullKeys::Equal || !key.has_null()
    }

    #[inline]
    pub(crate) fn write_key(&self, row: &[Value], time_ms: i64, out: &mut Vec<u8>) {
        // The length comes first, and nearly always takes one byte.
        let length_at = out.len();
        out.push(0);

        write_unsigned(self.keys.len() as u64, out);
        for index in &self.keys {
            write_value(&row[*index].to_match_key(), out);
        }

        match out.len() - length_at - 1 {
            length @ ..0x80 => out[length_at] = length as u8,
            length => {
                let mut prefix = Vec::new();
                write_unsigned(length as u64, &mut prefix);
                out.splice(length_at..=length_at, prefix);
            }
        }
        write_signed(time_ms.into(), out);
    }

    pub(super) fn is_late(&self, time_ms: i64, watermark_ms: i64) -> bool {
        self.within_ms.map_or(i64::MAX, |within| time_ms.saturating_add(within)) <= watermark_ms
    }

    /// Returns the latest time of a key that no row can match after `watermark_ms`, if there can be such a key.
    pub(super) fn find_cutoff(&self, watermark_ms: i64) -> Option<i64> {
        if watermark_ms == i64::MAX {
            return Some(i64::MAX);
        }

        // Only event times can be behind the watermark.
        let lifetimes = if self.has_event_time { 2 } else { 1 };
        watermark_ms.checked_sub(self.within_ms?.checked_mul(lifetimes)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::value::Interval;

    #[test]
    fn a_key_is_encoded_as_releases_stored_it() {
        let deduplicator = Deduplicator {
            keys: vec![2, 0],
            width: 3,
            within_ms: None,
            has_event_time: false,
            nulls: NullKeys::Equal,
        };
        let day = Value::Interval(Interval::new(0, 1, 0));
        for length in [0, 100, 116, 117, 118, 119, 120, 20_000] {
            let text = Value::Text("x".repeat(length));
            let mut found = vec![9];
            deduplicator.write_key(&[text.clone(), Value::Null, day.clone()], -7, &mut found);

            let values = postcard::to_vec(&vec![Value::Decimal(86_400_000_000), text]).unwrap();
            assert_eq!(
                found,
                postcard::serialize_with_flavor(&(values, -7i64), vec![9]).unwrap(),
                "{length}"
            );
        }
    }
}
