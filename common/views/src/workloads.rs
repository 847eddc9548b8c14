//! The views of supervised drivers, jobs and streams.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use tepui_jobs_status::{Counts, JobState, RunResults, RunTime};
use tepui_proto::stream_scaling::StreamScaling;
use tepui_proto::stream_status::{RecordSample, StallCause, StreamPauses};

use crate::{Quantities, Verbatim};

#[derive(Clone, Serialize)]
pub struct DriverRow {
    pub name: String,
    pub state: &'static str,
    pub role: Option<String>,
    pub owner: Option<String>,
    pub generation: u64,
    pub restarts: u32,
    pub is_stream: bool,
    pub framework_id: Option<String>,
    pub task_id: Option<String>,
    pub agent_id: Option<String>,
    pub hostname: Option<String>,
    pub message: Option<String>,
    pub next_launch_in_ms: Option<u64>,
    pub webui_url: Option<String>,
}

#[derive(Serialize)]
pub struct Driver {
    #[serde(flatten)]
    pub row: DriverRow,
    pub command: Option<String>,
    pub resources: Quantities,
    pub restarts_by_cause: BTreeMap<String, u64>,
    pub attempts: Vec<DriverAttempt>,
}

#[derive(Serialize)]
pub struct DriverAttempt {
    pub generation: Option<u64>,
    pub task_id: Option<String>,
    pub agent_id: Option<String>,
    pub hostname: Option<String>,
    pub state: Option<&'static str>,
    pub message: Option<String>,
    pub started_at_ms: Option<u64>,
    pub ended_at_ms: Option<u64>,
}

#[derive(Clone, Serialize)]
pub struct JobRow {
    pub name: String,
    pub driver: String,
    pub role: String,
    pub owner: Option<String>,
    pub kind: String,
    pub version: u64,
    pub state: JobState,
    pub counts: Counts,
    pub waiting_reason: Option<String>,
    pub next_run_at_ms: Option<u64>,
    /// The first jobs in `after`, and the latest times, of a job with a schedule.
    pub after: Vec<String>,
    pub recent_runs: Vec<RunTime>,
    /// The last of those times, or 0.
    pub last_run_at_ms: u64,
    #[serde(flatten)]
    pub health: RunHealth,
}

/// What the state of a scheduled job does not show.
#[derive(Clone, Serialize)]
pub struct RunHealth {
    /// Whether a failure is open, with or without a scheduled time.
    pub has_failure: bool,
    /// The numbers of open times.
    pub failed_times: usize,
    pub blocked_times: usize,
    /// Those that are queued or in progress.
    pub triggered_runs: usize,
    pub is_paused: bool,
    /// The zone of the scheduled times, unless it is UTC.
    pub time_zone: Option<String>,
}

impl RunHealth {
    pub fn new(results: &RunResults) -> Self {
        Self {
            has_failure: results.failed.is_some() || results.forgotten_failures > 0,
            failed_times: results.failed_times,
            blocked_times: results.blocked_times,
            triggered_runs: results.triggered_runs,
            is_paused: results.paused_at_ms.is_some(),
            time_zone: results.time_zone.clone(),
        }
    }
}

/// The current version of a job.
#[derive(Serialize)]
pub struct JobDefinition {
    pub after: Vec<String>,
    pub schedule: Option<String>,
    /// Its stored form, redacted. Only for a client that may manage the job.
    pub text: Option<String>,
}

#[derive(Serialize)]
pub struct Job {
    #[serde(flatten)]
    pub row: JobRow,
    pub framework_id: String,
    pub definition: Option<JobDefinition>,
    #[serde(flatten)]
    pub report: Option<JobReport>,
    /// Why there is no report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// The parts of a job's status that the masters pass on as they are, because its driver may be of another release.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobReport {
    pub failed_version: Option<u64>,
    pub runs: Value,
    pub times: Value,
    pub dependents: Value,
    pub endpoints: Value,
    pub events: Value,
    pub tasks: Vec<Verbatim<JobTask>>,
}

#[derive(Deserialize)]
pub struct JobTask {
    pub task_id: String,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum StreamEngine {
    Tepui,
    Flink,
}

#[derive(Clone, Serialize)]
pub struct StreamRow {
    pub name: String,
    pub engine: StreamEngine,
    /// False for a Flink job that reports no counts, such as a batch job.
    pub has_counts: bool,
    pub state: String,
    /// Whether a clean stop has begun or ended.
    pub is_stopped: bool,
    pub waiting_for: Option<String>,
    pub waiting_cause: Option<StallCause>,
    pub last_error: Option<String>,
    pub last_commit_ms: Option<i64>,
    pub records: u64,
    pub records_per_second: Option<f64>,
    pub late_records: u64,
    pub bad_records: u64,
    pub output_rows: u64,
    pub backlog_records: Option<u64>,
    pub backlog_bytes: Option<u64>,
}

#[derive(Serialize)]
pub struct Stream {
    #[serde(flatten)]
    pub row: StreamRow,
    pub generation: u64,
    pub framework_id: String,
    pub executors: Option<u64>,
    pub guarantee: Option<String>,
    pub watermark_ms: Option<i64>,
    pub state_bytes: Option<u64>,
    pub position: Option<String>,
    pub warning: Option<String>,
    pub notes: Vec<String>,
    pub pipeline: Vec<PipelineStep>,
    /// Each has the keys of a `BatchStatus`, as far as the stream's history still has them.
    pub batches: Vec<Value>,
    pub samples: Vec<RecordSample>,
    pub markers: Vec<ChartMarker>,
    pub pauses: StreamPauses,
    pub scaling: StreamScaling,
    /// The streams that feed this one and those that it feeds, by their distance from it and in the order of the flow.
    pub chain: Vec<Vec<ChainStage>>,
    pub tables: Vec<LookupTable>,
}

/// A lookup table that changes, as of its last complete read.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LookupTable {
    pub name: String,
    pub rows: u64,
    /// Its memory in each executor.
    pub bytes: u64,
    pub read_at_ms: u64,
}

#[derive(Serialize)]
pub struct ChainStage {
    /// Absent, like the state, if the stream does not exist or the viewer may not see it.
    pub name: Option<String>,
    pub state: Option<String>,
    /// Its senders wait for it, and it waits for no target.
    pub is_blocking: bool,
}

#[derive(Serialize)]
pub struct PipelineStep {
    pub kind: String,
    pub description: String,
    pub records_in: Option<u64>,
    pub records_out: Option<u64>,
}

/// A restart of the driver, or an election.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct ChartMarker {
    pub at_ms: u64,
    pub kind: &'static str,
    pub message: String,
}
