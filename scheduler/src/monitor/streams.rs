//! Views of streaming jobs, from their registers. Parsing is lenient, because a register's content is up to its writer.
//! `detect/reports.rs` reports those that do not decode.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tepui_proto::stream_scaling::{SCALING_KEY, StreamScaling};
use tepui_proto::stream_status::{
    DETAILS_KEY, HISTORY_KEY, LAGS_KEY, REGISTER_KEY, StallCause, StallNote, StreamDetails, StreamProblem,
    StreamStatus, WAITING_KEY,
};
use tepui_proto::stream_stop;
use tepui_proto::tepui::operator::{Attempt, DriverState};
use tepui_scheduler_core::registry::DriverRecord;
use tepui_scheduler_core::{LocalView, Registry};
use tepui_views::workloads::{
    ChainStage, ChartMarker, LookupTable, PipelineStep, Stream, StreamEngine, StreamRow,
};

use super::detect::verdicts::list_driver_waits;
use super::events::LEADER_ELECTED;
use super::flink;
use super::history::History;
use super::object::{abridge, shorten};
use crate::view::registers::is_caught_up;

/// The columns of the two history registers.
const HISTORY_COLUMNS: [&str; 7] = ["batch", "records", "ms", "commit_ms", "at", "generation", "delay_ms"];
const LAG_COLUMNS: [&str; 5] = ["batch", "watermark_lag_ms", "ahead", "ahead_bytes", "state_bytes"];
/// The rate is the mean over this many batches.
const RATE_BATCHES: usize = 10;
const MAX_LISTED_POSITIONS: usize = 4;

/// The part of a stream's register that is checked in every analysis.
#[derive(Default, Deserialize)]
pub(super) struct StreamAlarms {
    pub(super) trouble: Option<String>,
    pub(super) warning: Option<String>,
    #[serde(default)]
    pub(super) problems: Vec<StreamProblem>,
    pub(super) source_files: Option<u64>,
}

/// Returns whether a driver has written the registers of a streaming job.
pub(crate) fn is_stream(registry: &Registry, name: &str) -> bool {
    [REGISTER_KEY, WAITING_KEY].iter().any(|key| registry.register(name, key).is_some())
}

pub(super) fn read<T: DeserializeOwned + Default>(registry: &Registry, name: &str, key: &str) -> T {
    registry
        .register(name, key)
        .and_then(|record| serde_json::from_slice(&record.value).ok())
        .unwrap_or_default()
}

pub(super) fn read_alarms(registry: &Registry, name: &str) -> StreamAlarms {
    read(registry, name, REGISTER_KEY)
}

/// Returns the warning about a stream's WALs. Unlike its status, it is also updated during a stall.
pub(super) fn read_wal_warning(registry: &Registry, name: &str) -> Option<String> {
    read::<StreamAlarms>(registry, name, "receivers").warning
}

pub(super) fn read_details(registry: &Registry, name: &str) -> StreamDetails {
    read(registry, name, DETAILS_KEY)
}

/// Returns whether the current run of a stream commits, which its last failed run did not.
pub(super) fn has_recovered(
    registry: &Registry,
    driver: &DriverRecord,
    failed: &Attempt,
    now_ms: u64,
) -> bool {
    let Some(current) = driver.attempts.last() else { return false };

    // The register forgets older batches, so a stream that commits many before each crash would seem to recover.
    let failed_after_ms = failed.ended_at_ms().saturating_sub(failed.started_at_ms());
    let has_outlasted = now_ms.saturating_sub(current.started_at_ms()) > failed_after_ms.saturating_mul(2);
    if driver.state() != DriverState::DriverRunning || !has_outlasted {
        return false;
    }

    let status: StreamStatus = read(registry, driver.name(), REGISTER_KEY);
    let has_committed = |generation: u64| status.batches.iter().any(|batch| batch.generation == generation);
    has_committed(driver.generation) && !has_committed(failed.generation())
}

/// What a stream waits for.
pub(super) struct Stall {
    pub(super) cause: StallCause,
    pub(super) reason: String,
    /// When the stream said so. Absent if only the leader has noticed the stall.
    pub(super) since_ms: Option<u64>,
}

/// Returns the stall that a stream reports, or else the one that the leader sees without its help.
pub(super) fn find_stall(
    registry: &Registry,
    local: Option<&LocalView>,
    driver: &DriverRecord,
) -> Option<Stall> {
    let name = driver.name();
    if driver.state() != DriverState::DriverRunning || !is_stream(registry, name) {
        return None;
    }

    let note: StallNote = read(registry, name, WAITING_KEY);
    if let Some(reason) = note.current_reason(driver.state(), driver.generation) {
        let since_ms = registry.register(name, WAITING_KEY).map(|record| record.written_wall_ms);
        return Some(Stall { cause: note.cause(), reason: abridge(reason), since_ms });
    }

    let wait = list_driver_waits(local).find(|wait| wait.driver == name && wait.is_stall())?;
    Some(Stall { cause: StallCause::Other, reason: wait.describe(registry), since_ms: None })
}

pub(crate) fn is_stalled(registry: &Registry, local: Option<&LocalView>, name: &str) -> bool {
    registry.driver(name).is_some_and(|driver| find_stall(registry, local, driver).is_some())
}

pub(super) fn render_row(
    registry: &Registry,
    local: Option<&LocalView>,
    driver: &DriverRecord,
    now_ms: u64,
) -> StreamRow {
    if flink::runs_flink(driver) {
        return flink::render_row(registry, driver);
    }

    let status: StreamStatus = read(registry, driver.name(), REGISTER_KEY);
    let stall = find_stall(registry, local, driver);
    let is_running = driver.state() == DriverState::DriverRunning;
    let rate = if is_running { measure_rate(&status, now_ms) } else { None };

    StreamRow {
        name: driver.name().to_owned(),
        engine: StreamEngine::Tepui,
        has_counts: true,
        state: describe_state(driver, stall.as_ref()),
        is_stopped: driver.spec.as_ref().is_some_and(stream_stop::is_stopped),
        waiting_for: stall.as_ref().map(|stall| stall.reason.clone()),
        waiting_cause: stall.as_ref().map(|stall| stall.cause),
        last_error: status.last_error.as_deref().map(abridge),
        last_commit_ms: status.batches.last().map(|batch| batch.committed_at_ms),
        records: status.totals.records,
        records_per_second: rate,
        late_records: status.totals.dropped_late,
        bad_records: status.totals.bad_records,
        output_rows: status.totals.output_rows,
        backlog_records: status.backlog_records(),
        backlog_bytes: status.backlog_bytes,
    }
}

pub(super) fn describe_state(driver: &DriverRecord, stall: Option<&Stall>) -> String {
    match stall {
        Some(_) => "stalled".to_owned(),
        None if is_caught_up(driver) => "caught_up".to_owned(),
        None => driver.state().as_str_name().trim_start_matches("DRIVER_").to_lowercase(),
    }
}

/// Returns the recent records per second. The rate decays once the next batch is overdue.
fn measure_rate(status: &StreamStatus, now_ms: u64) -> Option<f64> {
    let (first, rest) =
        status.batches[status.batches.len().saturating_sub(RATE_BATCHES + 1)..].split_first()?;
    let span_ms = rest.last()?.committed_at_ms as f64 - first.committed_at_ms as f64;
    let span_ms =
        span_ms.max(now_ms as f64 - first.committed_at_ms as f64 - 2.0 * span_ms / rest.len() as f64);
    (span_ms > 0.0).then(|| rest.iter().map(|batch| batch.records as f64).sum::<f64>() * 1000.0 / span_ms)
}

/// Samples are input data, and their reasons quote it, so they are included only if the viewer `sees_records`.
pub(super) fn render_detail(
    registry: &Registry,
    driver: &DriverRecord,
    row: StreamRow,
    markers: Vec<ChartMarker>,
    chain: Vec<Vec<ChainStage>>,
    sees_records: bool,
) -> Stream {
    let name = driver.name();
    let status: StreamStatus = read(registry, name, REGISTER_KEY);
    let details = read_details(registry, name);
    let scaling: StreamScaling = read(registry, name, SCALING_KEY);

    let mut notes: Vec<_> = status.notes.iter().map(|note| abridge(note)).collect();
    if !sees_records && !details.samples.is_empty() {
        notes.push(
            "samples of late and bad records are shown only to users who may manage the stream".to_owned(),
        );
    }

    Stream {
        row,
        generation: driver.generation,
        framework_id: driver.framework_id.clone(),
        executors: if scaling.is_empty() { details.executors } else { Some(scaling.executors.into()) },
        guarantee: status.guarantee.clone(),
        watermark_ms: status.committed.watermark_ms,
        state_bytes: status.state_bytes(),
        position: describe_position(&read(registry, name, REGISTER_KEY)),
        warning: status.warning.as_deref().map(abridge),
        notes,
        pipeline: list_steps(&details.pipeline, &status),
        batches: list_batches(registry, name, &status),
        samples: if sees_records { details.samples } else { Vec::new() },
        markers,
        chain,
        tables: list_tables(registry, name),
        pauses: status.pauses,
        scaling,
    }
}

fn list_steps(pipeline: &[(String, String)], status: &StreamStatus) -> Vec<PipelineStep> {
    // After a change of the stream, the counts are those of its former steps until the next batch.
    let is_current = status.step_counts.iter().zip(pipeline).all(|(count, (kind, _))| count.kind == *kind);
    let counts = if is_current { &status.step_counts[..] } else { &[] };
    let to_step = |(index, (kind, text)): (usize, &(String, String))| {
        let count = counts.get(index);
        PipelineStep {
            kind: kind.clone(),
            description: abridge(text),
            records_in: count.and_then(|count| count.records_in),
            records_out: count.and_then(|count| count.records_out),
        }
    };
    pipeline.iter().enumerate().map(to_step).collect()
}

/// The part of a stream's register that describes its lookup tables.
#[derive(Default, Deserialize)]
struct TableReport {
    lookup_tables: Vec<LookupTable>,
}

fn list_tables(registry: &Registry, name: &str) -> Vec<LookupTable> {
    let tables = read::<TableReport>(registry, name, REGISTER_KEY).lookup_tables;
    tables.into_iter().map(|table| LookupTable { name: shorten(&table.name), ..table }).collect()
}

/// The part of a stream's register that says how far it has read.
#[derive(Default, Deserialize)]
struct SourceProgress {
    source_kind: Option<String>,
    committed: CommittedPosition,
}

#[derive(Default, Deserialize)]
struct CommittedPosition {
    position: BTreeMap<String, SplitPosition>,
}

#[derive(Deserialize)]
struct SplitPosition {
    offset: Option<u64>,
}

/// A history register: a row of columns for each batch.
#[derive(Default, Deserialize)]
struct BatchHistory {
    batches: Vec<Value>,
}

fn describe_position(register: &SourceProgress) -> Option<String> {
    // Beside their logs, receivers keep senders and logs that have ended.
    let is_listed = |name: &str| register.source_kind.as_deref() != Some("receivers") || !name.contains('/');
    let entries = register.committed.position.iter().filter(|(name, _)| is_listed(name));
    let mut parts: Vec<_> =
        entries.filter_map(|(name, at)| Some(format!("{} at {}", shorten(name), at.offset?))).collect();

    if let more @ 1.. = parts.len().saturating_sub(MAX_LISTED_POSITIONS) {
        parts.truncate(MAX_LISTED_POSITIONS);
        parts.push(format!("{more} more"));
    }
    (!parts.is_empty()).then(|| parts.join("; "))
}

fn list_batches(registry: &Registry, name: &str, status: &StreamStatus) -> Vec<Value> {
    let first_recent = status.batches.first().map_or(0, |batch| batch.batch);
    let mut older: BTreeMap<u64, Value> = BTreeMap::new();
    for (key, columns) in [(HISTORY_KEY, &HISTORY_COLUMNS[..]), (LAGS_KEY, &LAG_COLUMNS)] {
        for row in read::<BatchHistory>(registry, name, key).batches {
            let Some(number) = row[0].as_u64().filter(|number| *number < first_recent) else { continue };
            if key == HISTORY_KEY || older.contains_key(&number) {
                let batch = older.entry(number).or_default();
                let default = if key == HISTORY_KEY { Some(0) } else { None };
                for (index, column) in columns.iter().enumerate() {
                    batch[column] = row[index].as_u64().or(default).into();
                }
            }
        }
    }

    older.into_values().chain(status.batches.iter().map(|batch| json!(batch))).collect()
}

/// Returns the restarts of the driver and the elections since its first run, oldest first.
pub(super) fn list_markers(driver: &DriverRecord, history: &History) -> Vec<ChartMarker> {
    let start_ms = driver.attempts.first().map_or(u64::MAX, |attempt| attempt.started_at_ms());
    let restarts = driver.attempts.windows(2).map(|pair| {
        let message =
            format!("Driver generation {} started after: {}", pair[1].generation(), pair[0].message());
        ChartMarker { at_ms: pair[1].started_at_ms(), kind: "driver", message: abridge(&message) }
    });
    let elections =
        history.events.iter().filter(|event| event.kind == LEADER_ELECTED && event.at_ms > start_ms);
    let elections = elections.map(|event| ChartMarker {
        at_ms: event.at_ms,
        kind: "leader",
        message: event.message.clone(),
    });

    let mut markers: Vec<_> = restarts.chain(elections).collect();
    markers.sort();
    markers
}
