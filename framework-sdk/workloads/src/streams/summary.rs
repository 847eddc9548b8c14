//! Statistics of a streaming job, computed from its register.
//!
//! The JSON output has the last error and the backlog under two keys each: the current one and a deprecated one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};
use tepui_proto::stream_scaling::StreamScaling;
use tepui_proto::stream_status::{BatchStatus, StreamPauses, StreamProblem, StreamStatus};

/// Statistics of one stream. Times are in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct StreamSummary {
    pub batch: u64,
    pub records: u64,
    pub output_rows: u64,
    pub late: u64,
    pub bad: u64,
    pub finished: bool,
    /// Description of the delivery guarantee, with the reason if it is not exactly-once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub guarantee: Option<String>,
    /// Size of the keyed state files.
    pub state_bytes: Option<u64>,
    /// Why the last driver stopped, if the error needs an operator's attention.
    #[serde(flatten, serialize_with = "serialize_last_error")]
    pub last_error: Option<String>,
    /// A problem that needs attention although the stream is still running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// What makes the result wrong or incomplete, or is about to.
    pub problems: Vec<StreamProblem>,
    /// Facts that an operator should know, such as files that are not read.
    pub notes: Vec<String>,
    /// Number of entries in the source directory that are not read.
    pub skipped_files: Option<u64>,
    /// Number of times that a lookup table had no row for a record.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unmatched_records: Option<u64>,
    /// The lookup tables in PostgreSQL or Kafka that have been read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tables: Vec<TableSummary>,
    /// Throughput over the batches in the register; 0 once the next batch is long overdue.
    pub records_per_second: Option<f64>,
    pub processing_ms: Option<u64>,
    pub commit_ms: Option<u64>,
    /// Time since the last commit.
    pub idle_ms: Option<u64>,
    #[serde(flatten)]
    pub backlog: Backlog,
    /// How far the watermark lags behind the wall clock.
    pub watermark_lag_ms: Option<u64>,
    pub pauses: StreamPauses,
    /// Only the report of a single stream has it.
    #[serde(skip_serializing_if = "StreamScaling::is_empty")]
    pub scaling: StreamScaling,
    pub batches: Vec<BatchSummary>,
}

/// Statistics of one batch. Lists of batches are ordered oldest first.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct BatchSummary {
    pub batch: u64,
    pub records: u64,
    pub ms: u64,
    /// How long after its scheduled time the batch started.
    pub delay_ms: u64,
    pub commit_ms: u64,
    /// Time of the commit, in milliseconds since the Unix epoch.
    pub at: u64,
    pub generation: u64,
    /// This field and the next two are as in [`StreamSummary`], measured after this batch.
    pub watermark_lag_ms: Option<u64>,
    #[serde(flatten)]
    pub backlog: Backlog,
    pub state_bytes: Option<u64>,
}

/// The size and the age of a lookup table.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TableSummary {
    pub name: String,
    pub rows: u64,
    /// Its memory in each executor.
    pub bytes: u64,
    /// When its last complete read began, in milliseconds since the Unix epoch.
    pub read_at_ms: u64,
    pub age_ms: u64,
}

/// A job's register.
#[derive(Default, Deserialize)]
pub(super) struct StoredStatus {
    #[serde(flatten)]
    status: StreamStatus,
    #[serde(default)]
    lookup_tables: Vec<TableSummary>,
}

/// Unread input.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Backlog {
    /// Of a Kafka source.
    pub records: Option<u64>,
    /// Of files or received records.
    pub bytes: Option<u64>,
}

/// A history register. Each row starts with the number of its batch, and older builds wrote fewer columns.
#[derive(Default, Deserialize)]
pub(super) struct History {
    batches: Vec<HistoryRow>,
}

type HistoryRow = Vec<Option<u64>>;

impl Serialize for Backlog {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map([
            ("backlog_records", self.records),
            ("backlog_bytes", self.bytes),
            ("ahead", self.records),     // released
            ("ahead_bytes", self.bytes), // released
        ])
    }
}

fn serialize_last_error<S: Serializer>(error: &Option<String>, serializer: S) -> Result<S::Ok, S::Error> {
    let keys = ["last_error", "trouble"]; // released
    serializer.collect_map(error.iter().flat_map(|error| keys.map(|key| (key, error))))
}

impl StreamSummary {
    /// Prepends older batches from the history registers to those of the job's register.
    pub(super) fn add_history(&mut self, history: &History, lags: &History) {
        let first = self.batches.first().map_or(u64::MAX, |first| first.batch);
        let number = |row: &HistoryRow, index: usize| row.get(index).copied().flatten().unwrap_or_default();
        let lags: BTreeMap<u64, _> = lags.batches.iter().map(|row| (number(row, 0), row)).collect();
        let lag = |row: &HistoryRow, index: usize| *lags.get(&number(row, 0))?.get(index)?;

        let older = history.batches.iter().map(|row| BatchSummary {
            batch: number(row, 0),
            records: number(row, 1),
            ms: number(row, 2),
            delay_ms: number(row, 6),
            commit_ms: number(row, 3),
            at: number(row, 4),
            generation: number(row, 5),
            watermark_lag_ms: lag(row, 1),
            backlog: Backlog { records: lag(row, 2), bytes: lag(row, 3) },
            state_bytes: lag(row, 4),
        });
        self.batches.splice(..0, older.filter(|batch| batch.batch < first).collect::<Vec<_>>());
    }

    /// Computes the statistics. `now_ms` is the current time in milliseconds since the Unix epoch.
    pub(super) fn new(stored: &StoredStatus, now_ms: u64) -> Self {
        let StoredStatus { status, lookup_tables } = stored;
        let mut tables = lookup_tables.clone();
        for table in &mut tables {
            table.age_ms = now_ms.saturating_sub(table.read_at_ms);
        }

        let batches: Vec<BatchSummary> = status.batches.iter().map(BatchSummary::from).collect();
        let first = batches.first();
        let last = batches.last();

        let rate = first.zip(last).and_then(|(first, last)| {
            let span_ms = last.at.checked_sub(first.at).filter(|ms| *ms > 0)?;
            // Without input there are no batches, so the last ones do not reflect the current rate.
            let overdue_ms = (span_ms / (batches.len() as u64 - 1)).saturating_mul(3).max(5000);
            if now_ms.saturating_sub(last.at) > overdue_ms {
                return Some(0.0);
            }
            let records: u64 = batches.iter().skip(1).map(|batch| batch.records).sum();
            Some(records as f64 * 1000.0 / span_ms as f64)
        });

        let median = |field: fn(&BatchSummary) -> u64| {
            // Zero means not yet known.
            let mut all: Vec<u64> = batches.iter().map(field).filter(|ms| *ms > 0).collect();
            all.sort_unstable();
            all.get(all.len() / 2).copied()
        };
        let watermark_ms = if status.finished { None } else { status.committed.watermark_ms };
        let watermark_ms = watermark_ms.and_then(|at| u64::try_from(at).ok());

        Self {
            batch: status.committed.batch,
            records: status.totals.records,
            output_rows: status.totals.output_rows,
            late: status.totals.dropped_late,
            bad: status.totals.bad_records,
            finished: status.finished,
            guarantee: status.guarantee.clone(),
            state_bytes: status.state_bytes(),
            last_error: status.last_error.clone(),
            warning: status.warning.clone(),
            problems: status.problems.clone(),
            notes: status.notes.clone(),
            skipped_files: status.skipped_files,
            unmatched_records: status.unmatched_records,
            tables,
            records_per_second: rate,
            processing_ms: median(|batch| batch.ms),
            commit_ms: median(|batch| batch.commit_ms),
            idle_ms: last.map(|last| now_ms.saturating_sub(last.at)),
            backlog: Backlog { records: status.backlog_records(), bytes: status.backlog_bytes },
            watermark_lag_ms: watermark_ms.map(|at| now_ms.saturating_sub(at)),
            pauses: status.pauses.clone(),
            scaling: StreamScaling::default(),
            batches,
        }
    }
}

impl From<&BatchStatus> for BatchSummary {
    fn from(batch: &BatchStatus) -> Self {
        Self {
            batch: batch.batch,
            records: batch.records,
            ms: batch.processing_ms,
            delay_ms: batch.delay_ms,
            commit_ms: batch.commit_ms,
            at: u64::try_from(batch.committed_at_ms).unwrap_or_default(),
            generation: batch.generation,
            watermark_lag_ms: batch.watermark_lag_ms,
            backlog: Backlog { records: batch.backlog_records, bytes: batch.backlog_bytes },
            state_bytes: batch.state_bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn summarize(register: &Value, now_ms: u64) -> StreamSummary {
        StreamSummary::new(&serde_json::from_value(register.clone()).unwrap(), now_ms)
    }

    #[test]
    fn json_has_the_current_and_the_deprecated_keys() {
        let register = json!({
            "trouble": "disk full", // released
            "source": "an id",
            "unread_bytes": 7,
            "committed": {"position": {"t-0": {"offset": 7, "size": 10}}},
            "stats": [{"ahead": 4, "ahead_bytes": 8}],
        });
        let output = serde_json::to_value(summarize(&register, 0)).unwrap();
        let empty = serde_json::to_value(StreamSummary::default()).unwrap();
        let error_keys = ["last_error", "trouble"]; // released
        for key in error_keys {
            assert_eq!((&output[key], empty.get(key)), (&json!("disk full"), None), "{key}");
        }
        for (key, now, after_batch) in
            [("backlog_records", 3, 4), ("ahead", 3, 4), ("backlog_bytes", 7, 8), ("ahead_bytes", 7, 8)]
        {
            assert_eq!(
                (&output[key], &output["batches"][0][key]),
                (&json!(now), &json!(after_batch)),
                "{key}"
            );
            assert_eq!(empty.get(key), Some(&Value::Null), "{key}");
        }
    }

    #[test]
    fn a_lookup_table_ages_between_writes_of_the_register() {
        let register = json!({"lookup_tables": [{"name": "t", "rows": 2, "bytes": 120, "read_at_ms": 4000}]});
        let output = serde_json::to_value(summarize(&register, 4500)).unwrap();
        let expected = json!({"name": "t", "rows": 2, "bytes": 120, "read_at_ms": 4000, "age_ms": 500});
        assert_eq!(output["tables"], json!([expected]));
    }

    #[test]
    fn statistics_are_computed_from_the_available_fields() {
        let stats = |batch: u64| json!({"batch": batch, "records": 500, "ms": batch, "commit_ms": 3, "at": 1000 * batch});
        let register = json!({
            "source": "an id",
            "unread_bytes": 7,
            "committed": {
                "batch": 12,
                "watermark_ms": 4000,
                "state": {"shards": [{"base": {"bytes": 70}}], "deltas": [{"bytes": 5}, {"bytes": 6}]},
                "position": {"t-0": {"offset": 7, "size": 10}, "t-1": {"offset": 5, "size": 5}},
            },
            "totals": {"records": 6000, "dropped_late": 1},
            "stats": [stats(9), stats(10), stats(11)],
        });
        let summary = summarize(&register, 11_500);
        assert_eq!(
            (summary.batch, summary.records, summary.late, summary.backlog.records),
            (12, 6000, 1, Some(3))
        );
        assert_eq!((summary.records_per_second, summary.processing_ms), (Some(500.0), Some(10)));
        assert_eq!((summary.idle_ms, summary.watermark_lag_ms), (Some(500), Some(7500)));
        assert_eq!((summary.state_bytes, summary.backlog.bytes), (Some(81), Some(7)));
        assert_eq!(summarize(&register, 17_000).records_per_second, Some(0.0));
        let mut summary = summary;
        let history = |rows: Value| History::deserialize(json!({"format": 1, "batches": rows})).unwrap();
        summary.add_history(
            &history(json!([[7, 1, 2, 3, 4, 5], [8, 1, 2, 3, 4, 5, 6], [9, 0, 0, 0, 0, 0, 0]])),
            &history(json!([[8, 10, null, 30, 40]])),
        );
        let lags = |batch: &BatchSummary| {
            [batch.watermark_lag_ms, batch.backlog.records, batch.backlog.bytes, batch.state_bytes]
        };
        assert_eq!(lags(&summary.batches[0]), [None; 4], "written by an older build");
        assert_eq!(lags(&summary.batches[1]), [Some(10), None, Some(30), Some(40)]);
        let numbers: Vec<u64> = summary.batches.iter().map(|batch| batch.batch).collect();
        assert_eq!((numbers, summary.batches[1].at), (vec![7, 8, 9, 10, 11], 4));
        assert_eq!((summary.batches[0].delay_ms, summary.batches[1].delay_ms), (0, 6));
        let spilled = json!({"committed": {"position": {"$file": {"name": "x"}}}});
        assert_eq!(summarize(&spilled, 5), StreamSummary::default());
        assert_eq!(StreamSummary::new(&StoredStatus::default(), 5), StreamSummary::default());
    }
}
