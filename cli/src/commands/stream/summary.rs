//! Statistics of a streaming job, computed from its register.
//!
//! Parsing tolerates missing fields: the job may be run by another build, and large parts of its register are spilled
//! to files that only its agents can access.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::Value;

/// Statistics of one stream. Times are in milliseconds.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub(super) struct StreamSummary {
    pub(super) batch: u64,
    pub(super) records: u64,
    pub(super) output_rows: u64,
    pub(super) late: u64,
    pub(super) bad: u64,
    pub(super) finished: bool,
    /// Description of the delivery guarantee, with the reason if it is not exactly-once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) guarantee: Option<String>,
    /// Size of the keyed state files.
    pub(super) state_bytes: Option<u64>,
    /// Why the last driver stopped, if the error needs an operator's attention.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(rename = "trouble")]
    pub(super) last_error: Option<String>,
    /// A problem that needs attention although the stream is still running.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) warning: Option<String>,
    /// Throughput over the batches in the register; 0 once the next batch is long overdue.
    pub(super) records_per_second: Option<f64>,
    pub(super) processing_ms: Option<u64>,
    pub(super) commit_ms: Option<u64>,
    /// Time since the last commit.
    pub(super) idle_ms: Option<u64>,
    /// Backlog of a Kafka source, in messages.
    #[serde(rename = "ahead")]
    pub(super) backlog_records: Option<u64>,
    /// Backlog of files or received records, in bytes.
    #[serde(rename = "ahead_bytes")]
    pub(super) backlog_bytes: Option<u64>,
    /// How far the watermark lags behind the wall clock.
    pub(super) watermark_lag_ms: Option<u64>,
    pub(super) batches: Vec<BatchSummary>,
}

/// Statistics of one batch. Lists of batches are ordered oldest first.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct BatchSummary {
    pub(super) batch: u64,
    pub(super) records: u64,
    pub(super) ms: u64,
    /// How long after its scheduled time the batch started.
    pub(super) delay_ms: u64,
    pub(super) commit_ms: u64,
    /// Time of the commit, in milliseconds since the Unix epoch.
    pub(super) at: u64,
    pub(super) generation: u64,
    /// This field and the next three are as in [`StreamSummary`], measured after this batch.
    pub(super) watermark_lag_ms: Option<u64>,
    #[serde(rename = "ahead")]
    pub(super) backlog_records: Option<u64>,
    #[serde(rename = "ahead_bytes")]
    pub(super) backlog_bytes: Option<u64>,
    pub(super) state_bytes: Option<u64>,
}

impl StreamSummary {
    /// Prepends older batches from the history registers to those of the job's register.
    pub(super) fn add_history(&mut self, history: &Value, lags: &Value) {
        let first = self.batches.first().map_or(u64::MAX, |first| first.batch);
        let number = |row: &Value, index: usize| row[index].as_u64().unwrap_or_default();
        let lags: BTreeMap<u64, &Value> =
            list(lags, "batches").iter().map(|row| (number(row, 0), row)).collect();
        let lag = |row: &Value, index: usize| lags.get(&number(row, 0))?[index].as_u64();
        let older = list(history, "batches").iter().map(|row| BatchSummary {
            batch: number(row, 0),
            records: number(row, 1),
            ms: number(row, 2),
            delay_ms: number(row, 6),
            commit_ms: number(row, 3),
            at: number(row, 4),
            generation: number(row, 5),
            watermark_lag_ms: lag(row, 1),
            backlog_records: lag(row, 2),
            backlog_bytes: lag(row, 3),
            state_bytes: lag(row, 4),
        });
        self.batches.splice(..0, older.filter(|batch| batch.batch < first).collect::<Vec<_>>());
    }

    /// Parses a register. `now_ms` is the current time in milliseconds since the Unix epoch.
    pub(super) fn parse(register: &Value, now_ms: u64) -> Self {
        let number = |path: &str| register.pointer(path).and_then(Value::as_u64).unwrap_or_default();
        let batches: Vec<BatchSummary> = list(register, "stats").iter().map(batch).collect();
        let (first, last) = (batches.first(), batches.last());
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
        let position = register.pointer("/committed/position").and_then(Value::as_object);
        // The backlog is unknown if the position was spilled to a file.
        let position =
            position.filter(|files| !files.contains_key("$file") && register["source"].is_string());
        let backlog_records = position.map(|files| {
            let field = |at: &Value, key: &str| at[key].as_u64().unwrap_or_default();
            files.values().map(|at| field(at, "size").saturating_sub(field(at, "offset"))).sum()
        });
        let watermark_ms = register.pointer("/committed/watermark_ms").and_then(Value::as_u64);
        let finished = register["finished"].as_bool().unwrap_or_default();
        Self {
            batch: number("/committed/batch"),
            records: number("/totals/records"),
            output_rows: number("/totals/output_rows"),
            late: number("/totals/dropped_late"),
            bad: number("/totals/bad_records"),
            finished,
            guarantee: register["guarantee"].as_str().map(str::to_owned),
            state_bytes: register.pointer("/committed/state").map(state_bytes),
            last_error: register["trouble"].as_str().map(str::to_owned),
            warning: register["warning"].as_str().map(str::to_owned),
            records_per_second: rate,
            processing_ms: median(|batch| batch.ms),
            commit_ms: median(|batch| batch.commit_ms),
            idle_ms: last.map(|last| now_ms.saturating_sub(last.at)),
            backlog_records,
            backlog_bytes: register["unread_bytes"].as_u64(),
            watermark_lag_ms: watermark_ms.filter(|_| !finished).map(|at| now_ms.saturating_sub(at)),
            batches,
        }
    }
}

fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().map(Vec::as_slice).unwrap_or_default()
}

fn state_bytes(state: &Value) -> u64 {
    // Older drivers write one base file for all shards.
    let bases = list(state, "shards").iter().chain([state]).map(|shard| &shard["base"]);
    let files = bases.chain(list(state, "deltas"));
    files.filter_map(|file| file["bytes"].as_u64()).sum()
}

fn batch(value: &Value) -> BatchSummary {
    let number = |key: &str| value[key].as_u64().unwrap_or_default();
    BatchSummary {
        batch: number("batch"),
        records: number("records"),
        ms: number("ms"),
        delay_ms: number("delay_ms"),
        commit_ms: number("commit_ms"),
        at: number("at"),
        generation: number("generation"),
        watermark_lag_ms: value["watermark_lag_ms"].as_u64(),
        backlog_records: value["ahead"].as_u64(),
        backlog_bytes: value["ahead_bytes"].as_u64(),
        state_bytes: value["state_bytes"].as_u64(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        let summary = StreamSummary::parse(&register, 11_500);
        assert_eq!(
            (summary.batch, summary.records, summary.late, summary.backlog_records),
            (12, 6000, 1, Some(3))
        );
        assert_eq!((summary.records_per_second, summary.processing_ms), (Some(500.0), Some(10)));
        assert_eq!((summary.idle_ms, summary.watermark_lag_ms), (Some(500), Some(7500)));
        assert_eq!((summary.state_bytes, summary.backlog_bytes), (Some(81), Some(7)));
        assert_eq!(StreamSummary::parse(&register, 17_000).records_per_second, Some(0.0));
        let mut summary = summary;
        summary.add_history(
            &json!({"format": 1, "batches": [[7, 1, 2, 3, 4, 5], [8, 1, 2, 3, 4, 5, 6], [9, 0, 0, 0, 0, 0, 0]]}),
            &json!({"format": 1, "batches": [[8, 10, null, 30, 40]]}),
        );
        let lags = |batch: &BatchSummary| {
            [batch.watermark_lag_ms, batch.backlog_records, batch.backlog_bytes, batch.state_bytes]
        };
        assert_eq!(lags(&summary.batches[0]), [None; 4], "written by an older build");
        assert_eq!(lags(&summary.batches[1]), [Some(10), None, Some(30), Some(40)]);
        let numbers: Vec<u64> = summary.batches.iter().map(|batch| batch.batch).collect();
        assert_eq!((numbers, summary.batches[1].at), (vec![7, 8, 9, 10, 11], 4));
        assert_eq!((summary.batches[0].delay_ms, summary.batches[1].delay_ms), (0, 6));
        let spilled = json!({"committed": {"position": {"$file": {"name": "x"}}}});
        assert_eq!(StreamSummary::parse(&spilled, 5), StreamSummary::default());
        assert_eq!(StreamSummary::parse(&Value::Null, 5), StreamSummary::default());
    }
}
