//! Prometheus metrics of streaming jobs, derived from their registers and from the restart history of their drivers.
//!
//! Both are replicated, so every master exports these metrics. Parsing is lenient, because a register's content is up
//! to its writer and may come from another version.

use std::fmt::Write;

use serde::Deserialize;
use serde_json::Value;
use tepui_proto::restarts;
use tepui_proto::tepui::operator::DriverState;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::RegisterKey;

use super::exposition::escape_label;

/// Key of the register in which a job stores its position.
const STREAM_KEY: &str = "stream";
/// Key of the register in which a driver reports what it is stalled on.
const STALL_KEY: &str = "waiting";

#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamRegister {
    finished: bool,
    #[serde(rename = "trouble")]
    last_error: Option<String>,
    /// Identity of the source. Only topics have one, which distinguishes them from other topics of the same name.
    source: Option<String>,
    unread_bytes: Option<u64>,
    generation: u64,
    committed: Committed,
    totals: Totals,
    stats: Vec<Batch>,
    #[serde(skip)]
    stalled: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Committed {
    batch: u64,
    watermark_ms: Option<i64>,
    state: State,
    /// Offsets by partition or file. A large position is stored in a separate file.
    position: Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct State {
    /// Written by drivers that predate sharded state.
    base: Option<StateFile>,
    shards: Vec<Shard>,
    deltas: Vec<StateFile>,
}

#[derive(Deserialize)]
struct Shard {
    base: Option<StateFile>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct StateFile {
    bytes: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Totals {
    records: u64,
    dropped_late: u64,
    bad_records: u64,
    output_rows: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Batch {
    records: u64,
    ms: u64,
    delay_ms: u64,
    commit_ms: u64,
    at: i64,
}

/// Returns the backlog of a topic, in messages.
fn backlog_messages(stream: &StreamRegister) -> Option<f64> {
    let position = stream.committed.position.as_object().filter(|_| stream.source.is_some())?;
    let field = |partition: &Value, key: &str| partition[key].as_u64();
    // A position stored in a separate file has neither key.
    let unread = position
        .values()
        .map(|partition| Some(field(partition, "size")?.saturating_sub(field(partition, "offset")?)));
    unread.sum::<Option<u64>>().map(|messages| messages as f64)
}

/// Returns whether the running driver reports a stall. Reports from other generations are stale.
fn is_stalled(registry: &Registry, job: &str) -> bool {
    let report = registry.registers.get(&RegisterKey { scope: job.into(), key: STALL_KEY.into() });
    let report = report.and_then(|record| serde_json::from_slice::<Value>(&record.value).ok());
    report.zip(registry.driver(job)).is_some_and(|(report, driver)| {
        driver.state() == DriverState::DriverRunning
            && report["generation"] == driver.generation
            && report["for"].is_string()
    })
}

/// Renders the metrics of all streams. `now_ms` is the wall-clock time in milliseconds since the Unix epoch.
pub(crate) fn render(registry: &Registry, now_ms: i64) -> String {
    // A job may stall before it has a position.
    let stalled_at_start = |key: &RegisterKey| {
        let position = RegisterKey { scope: key.scope.clone(), key: STREAM_KEY.into() };
        !registry.registers.contains_key(&position) && is_stalled(registry, &key.scope)
    };
    let streams: Vec<(String, StreamRegister)> = registry
        .registers
        .iter()
        .filter_map(|(key, record)| {
            let stream = match &*key.key {
                STREAM_KEY => serde_json::from_slice(&record.value).ok()?,
                STALL_KEY if stalled_at_start(key) => StreamRegister::default(),
                _ => return None,
            };
            Some((
                escape_label(&key.scope),
                StreamRegister { stalled: is_stalled(registry, &key.scope), ..stream },
            ))
        })
        .collect();
    let mut text = String::new();
    let mut family = |name: &str, help: &str, value_of: &dyn Fn(&StreamRegister) -> Option<f64>| {
        let kind = if name.ends_with("_total") { "counter" } else { "gauge" };
        let base = name.strip_suffix("_total").unwrap_or(name);
        // Writing to a `String` cannot fail.
        let _ = write!(text, "# HELP tepui_stream_{base} {help}.\n# TYPE tepui_stream_{base} {kind}\n");
        for (job, stream) in &streams {
            if let Some(number) = value_of(stream) {
                let _ = writeln!(text, "tepui_stream_{name}{{stream=\"{job}\"}} {number}");
            }
        }
    };
    let seconds = |ms: i64| ms.max(0) as f64 / 1000.0;
    let milliseconds = |ms: u64| ms as f64 / 1000.0;
    family("records_total", "records read and committed", &|register| Some(register.totals.records as f64));
    family("late_records_total", "records that arrived after their window had closed", &|register| {
        Some(register.totals.dropped_late as f64)
    });
    family("bad_records_total", "records rejected as invalid", &|register| {
        Some(register.totals.bad_records as f64)
    });
    family("output_rows_total", "rows written", &|register| Some(register.totals.output_rows as f64));
    family("batch", "number of the last committed batch", &|register| Some(register.committed.batch as f64));
    family("batch_records", "records in the last batch", &|register| {
        Some(register.stats.last()?.records as f64)
    });
    family("batch_seconds", "processing time of the last batch's slots", &|register| {
        Some(milliseconds(register.stats.last()?.ms))
    });
    family("delay_seconds", "scheduling delay of the last batch", &|register| {
        Some(milliseconds(register.stats.last()?.delay_ms))
    });
    family("state_bytes", "size of the keyed state files", &|register| {
        let state = &register.committed.state;
        let bases = state.shards.iter().flat_map(|shard| &shard.base).chain(&state.base);
        Some(bases.chain(&state.deltas).map(|file| file.bytes).sum::<u64>() as f64)
    });
    family("commit_seconds", "duration of the last measured commit", &|register| {
        register.stats.iter().rev().map(|batch| batch.commit_ms).find(|ms| *ms > 0).map(milliseconds)
    });
    family("idle_seconds", "time since the last commit", &|register| {
        Some(seconds(now_ms - register.stats.last()?.at))
    });
    family("watermark_lag_seconds", "lag of the watermark behind the wall clock", &|register| {
        let watermark_ms = register.committed.watermark_ms.filter(|_| !register.finished)?;
        Some(seconds(now_ms.saturating_sub(watermark_ms)))
    });
    family("ahead_messages", "backlog of unread messages in the source topic", &backlog_messages);
    family("ahead_bytes", "backlog of unread bytes in files or received records", &|register| {
        Some(register.unread_bytes? as f64)
    });
    family("generation", "generation of the driver; increases with each launch", &|register| {
        Some(register.generation as f64)
    });
    family("finished", "1 once the input has ended", &|register| {
        Some(f64::from(u8::from(register.finished)))
    });
    family("waiting", "1 if the job is stalled on its source, executors, state or sink", &|register| {
        Some(f64::from(u8::from(register.stalled)))
    });
    family("stopped", "1 if the last driver stopped with an error that an operator must fix", &|register| {
        Some(f64::from(u8::from(register.last_error.is_some())))
    });
    if streams.is_empty() {
        return String::new();
    }
    // A gauge rather than a counter, because masters drop the oldest launches.
    text.push_str("# HELP tepui_stream_restarts driver restarts among the last 50 launches, by cause.\n");
    text.push_str("# TYPE tepui_stream_restarts gauge\n");
    for (job, _) in &streams {
        let Some(driver) = registry.driver(job) else { continue };
        for (cause, count) in restarts::by_cause(&driver.attempts) {
            let cause = escape_label(&cause);
            let _ = writeln!(text, "tepui_stream_restarts{{stream=\"{job}\",cause=\"{cause}\"}} {count}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use bytes::Bytes;
    use tepui_proto::tepui::operator::Attempt;
    use tepui_proto::v1::TaskState;
    use tepui_scheduler_core::registry::{DriverRecord, RegisterRecord};

    use super::*;

    #[test]
    fn registers_are_exported_as_metrics() {
        let mut registry = Registry::default();
        assert_eq!(render(&registry, 0), "");
        let mut add = |scope: &str, key: &str, value: &'static str| {
            let record = RegisterRecord { value: Bytes::from_static(value.as_bytes()), ..Default::default() };
            registry.registers.insert(RegisterKey { scope: scope.into(), key: key.into() }, Arc::new(record));
        };
        add("broken", "stream", "no JSON");
        add("other", "own", "{}");
        add("young", "stream", "{}");
        add("long", "stream", r#"{"source":"id","committed":{"position":{"$file":{"name":"x","bytes":5}}}}"#);
        add(
            "files",
            "stream",
            r#"{"unread_bytes":70,"committed":{"position":{"a.csv":{"offset":7,"size":10}}}}"#,
        );
        add(
            "clicks",
            "stream",
            r#"{"generation":3,"source":"id","committed":{"batch":12,"watermark_ms":4000,
                "position":{"t-0":{"offset":7,"size":10},"t-1":{"offset":5,"size":5}},"state":{"shards":[{"base":null},{"base":{"bytes":5}}],"deltas":[{"bytes":6}]}},"totals":{"records":6000},
                "stats":[{"records":400,"ms":30,"commit_ms":7,"at":1},{"records":500,"ms":25,"delay_ms":40,"commit_ms":0,"at":9000}]}"#,
        );
        let ended = |state: TaskState, message: &str| Attempt {
            state: Some(state as i32),
            message: Some(message.to_owned()),
            ..Attempt::default()
        };
        let failed = || ended(TaskState::TaskFailed, "command exited with status 1");
        let attempts = vec![failed(), ended(TaskState::TaskUnreachable, ""), failed(), Attempt::default()];
        registry.drivers.insert("clicks".into(), Arc::new(DriverRecord { attempts, ..Default::default() }));
        let text = render(&registry, 10_500);
        for line in [
            "# TYPE tepui_stream_records counter",
            "tepui_stream_records_total{stream=\"clicks\"} 6000",
            "tepui_stream_records_total{stream=\"young\"} 0",
            "tepui_stream_batch_seconds{stream=\"clicks\"} 0.025",
            "tepui_stream_commit_seconds{stream=\"clicks\"} 0.007",
            "tepui_stream_delay_seconds{stream=\"clicks\"} 0.04",
            "tepui_stream_state_bytes{stream=\"clicks\"} 11",
            "tepui_stream_idle_seconds{stream=\"clicks\"} 1.5",
            "tepui_stream_watermark_lag_seconds{stream=\"clicks\"} 6.5",
            "tepui_stream_ahead_messages{stream=\"clicks\"} 3",
            "tepui_stream_ahead_bytes{stream=\"files\"} 70",
            "tepui_stream_generation{stream=\"clicks\"} 3",
            "tepui_stream_stopped{stream=\"clicks\"} 0",
            "tepui_stream_restarts{stream=\"clicks\",cause=\"exit 1\"} 2",
            "tepui_stream_restarts{stream=\"clicks\",cause=\"lost\"} 1",
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line}:\n{text}");
        }
        assert_eq!(text.matches("tepui_stream_ahead_messages{").count(), 1, "{text}");
        assert!(!text.contains("broken") && !text.contains("batch_seconds{stream=\"young\"}"), "{text}");
    }
}
