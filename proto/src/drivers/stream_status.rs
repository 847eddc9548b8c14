//! Status of a streaming job: the keys of its registers, and the part of their JSON that monitoring reads.
//!
//! The job's driver writes the registers; the master's metrics and the CLI read them through these types. The driver
//! may be from another build, so unknown fields are ignored and missing ones read as their default. Tests in the
//! `register` module of `tepui-streaming` check that the driver writes every field.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::legacy_text;
use crate::redact::redact_text;
use crate::tepui::operator::DriverState;
use crate::text::{escape_control, truncate};

/// Key of the job's register, within the scope of the job's name. It can be read as a [`StreamStatus`].
pub const REGISTER_KEY: &str = "stream";
/// Key of the register that holds the statistics of older batches.
pub const HISTORY_KEY: &str = "history";
/// Key of the register that holds the lag and backlog after each of those batches. Both sets do not fit in one
/// register.
pub const LAGS_KEY: &str = "history-lags";
/// Key of the register that holds the [`StallNote`].
pub const WAITING_KEY: &str = "waiting";
/// Key of the register that holds the [`StreamDetails`]. It contains input data, so it is not a status register.
pub const DETAILS_KEY: &str = "details";

/// The variable that holds the job file, in the command of every driver and executor of a stream.
pub const JOB_VARIABLE: &str = "TEPUI_JOB";
/// The variable of a driver that stops its stream: it publishes the committed output, and finishes.
pub const PUBLISH_ONLY_VARIABLE: &str = "TEPUI_RESTS";
/// The value of [`PUBLISH_ONLY_VARIABLE`] with which a driver first catches up. The masters keep the position and the
/// uploads of a finished driver only if it has that variable.
pub const ONCE_CAUGHT_UP: &str = "caught_up";
/// The variable of a stream's driver that names the batch job whose tasks may start its next run.
pub const SCHEDULE_JOB_VARIABLE: &str = "TEPUI_SCHEDULE_JOB";
/// The arguments with which that job calls `tepui`. The name of the stream follows.
pub const START_RUN_ARGUMENTS: &str = "stream start-run";
/// The exit code with which that call says that the stream awaits no run.
pub const SKIPPED_RUN_CODE: u8 = 75;
/// A job driver that knows this code sets this variable. One before 0.5.0 would take the code for a failure.
pub const REPORT_SKIP_VARIABLE: &str = "TEPUI_REPORT_SKIP";
/// Maximum number of input files of a source.
pub const MAX_SOURCE_FILES: usize = 1_000_000;
/// Maximum number of problems of one stream.
pub const MAX_PROBLEMS: usize = 16;

/// Limits that keep [`StreamDetails`] within one register.
const MAX_STEPS: usize = 48;
const MAX_SAMPLES_PER_KIND: usize = 10;
const MAX_TEXT_BYTES: usize = 300;
/// Limits that keep a stream's problems within its register.
const MAX_MESSAGE_BYTES: usize = 600;
const MAX_REMEDY_BYTES: usize = 400;
/// Number of recent pauses that a stream's register keeps.
const MAX_PAUSES: usize = 20;

/// How far a streaming job has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StreamProgress {
    /// It has no position, and cannot have acknowledged a record.
    NotStarted,
    /// It has something to resume from.
    Started,
    /// Its input has ended.
    Finished,
}

impl StreamProgress {
    /// Reads the job's register, of any release. One that is not understood may hold a position.
    ///
    /// The masters' state machine depends on the result, so it must not change without a feature level.
    #[must_use]
    pub fn from_register(value: &[u8]) -> Self {
        #[derive(Deserialize)]
        struct Commit {
            batch: u64,
        }

        #[derive(Deserialize)]
        struct Fields {
            finished: bool,
            committed: Commit,
            from: Option<String>,
            source_kind: Option<String>,
        }

        let Ok(fields) = serde_json::from_slice::<Fields>(value) else { return Self::Started };
        let may_have_wals = fields.source_kind.is_none_or(|kind| kind == "receivers");
        if fields.finished {
            Self::Finished
        } else if fields.committed.batch > 0 || fields.from.is_some() || may_have_wals {
            Self::Started
        } else {
            Self::NotStarted
        }
    }
}

/// A problem that a stream's driver has raised. A stream has at most one of each kind.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamProblem {
    /// A stable name in snake case. Newer drivers may have more kinds.
    pub kind: String,
    /// What is wrong, as a lowercase fragment.
    pub message: String,
    /// What to do about it, as a lowercase fragment.
    pub remedy: String,
}

impl StreamProblem {
    /// Returns a problem whose texts are redacted, escaped and truncated.
    #[must_use]
    pub fn new(kind: &str, message: &str, remedy: &str) -> Self {
        let clean =
            |text: &str, max_bytes| truncate(&escape_control(&redact_text(text)), max_bytes).into_owned();
        Self {
            kind: kind.to_owned(),
            message: clean(message, MAX_MESSAGE_BYTES),
            remedy: clean(remedy, MAX_REMEDY_BYTES),
        }
    }
}

impl std::fmt::Display for StreamProblem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}; {}", self.kind, self.message, self.remedy)
    }
}

/// Progress and health of a streaming job, as of the last write of its register.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamStatus {
    /// Generation of the driver that wrote the register.
    pub generation: u64,
    /// Whether the input has ended.
    pub finished: bool,
    /// The error that stopped the last driver, if an operator must fix it.
    #[serde(rename = "trouble")]
    pub last_error: Option<String>,
    /// A problem that an operator should fix, although the job is still running.
    pub warning: Option<String>,
    /// What makes the job's result wrong or incomplete, or is about to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<StreamProblem>,
    /// Facts about the input or the driver that an operator should know, such as files that are not read.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
    /// Number of entries in the source directory that are not read. Only for file sources.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub skipped_files: Option<u64>,
    /// Number of times that a lookup table had no row for a record. Only for jobs with a join.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unmatched_records: Option<u64>,
    /// The delivery guarantee, as text.
    pub guarantee: Option<String>,
    /// Unique ID of the source. Only Kafka topics have one.
    #[serde(rename = "source")]
    pub source_id: Option<String>,
    /// Backlog of a file or receiver source.
    #[serde(rename = "unread_bytes")]
    pub backlog_bytes: Option<u64>,
    /// The last committed batch.
    pub committed: CommitStatus,
    /// Sums over all committed batches.
    pub totals: StreamTotals,
    /// Sums for the first steps of [`StreamDetails::pipeline`]. Empty from a driver of 0.4.0 or earlier.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub step_counts: Vec<StepCount>,
    /// How long recoveries have paused the job.
    #[serde(skip_serializing_if = "StreamPauses::is_empty")]
    pub pauses: StreamPauses,
    /// Recent batches, oldest first.
    #[serde(rename = "stats")]
    pub batches: Vec<BatchStatus>,
}

impl StreamStatus {
    /// Returns the backlog of a Kafka source, or `None` for other sources and if the position is spilled to a file.
    #[must_use]
    pub fn backlog_records(&self) -> Option<u64> {
        let position =
            if self.source_id.is_some() { self.committed.position.as_ref()? } else { return None };
        position.values().try_fold(0_u64, |sum, partition| {
            Some(sum.saturating_add(partition.size?.saturating_sub(partition.offset?)))
        })
    }

    /// Returns the size of the keyed state files, or `None` if the register has no list of them.
    #[must_use]
    pub fn state_bytes(&self) -> Option<u64> {
        let state = self.committed.state.as_ref()?;
        let bases = state.shards.iter().flat_map(|shard| &shard.base).chain(&state.base);
        Some(bases.chain(&state.deltas).map(|file| file.bytes).fold(0, u64::saturating_add))
    }
}

/// The state of a job as of its last committed batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct CommitStatus {
    /// Number of the batch, or 0 before the first.
    pub batch: u64,
    /// The watermark, in milliseconds since the Unix epoch.
    pub watermark_ms: Option<i64>,
    /// By partition or file. A position that is spilled to a file has one entry, with neither offset nor size.
    position: Option<BTreeMap<String, PartitionPosition>>,
    state: Option<StateFiles>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct PartitionPosition {
    offset: Option<u64>,
    size: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct StateFiles {
    /// Only in register format 1, which has no shards.
    #[serde(skip_serializing_if = "Option::is_none")]
    base: Option<StateFile>,
    shards: Vec<StateShard>,
    deltas: Vec<StateFile>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct StateShard {
    base: Option<StateFile>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct StateFile {
    bytes: u64,
}

/// Sums over all committed batches of a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamTotals {
    /// Records read, each once.
    pub records: u64,
    /// Records dropped because their window had closed.
    pub dropped_late: u64,
    /// Records skipped as invalid.
    pub bad_records: u64,
    /// Rows written to the sink.
    pub output_rows: u64,
}

/// The records that one step of a job has received and passed on, since the kinds of its steps last changed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StepCount {
    /// Such as `filter`.
    pub kind: String,
    /// `None` if nothing counts them.
    #[serde(rename = "in", skip_serializing_if = "Option::is_none")]
    pub records_in: Option<u64>,
    /// `None` if nothing counts them.
    #[serde(rename = "out", skip_serializing_if = "Option::is_none")]
    pub records_out: Option<u64>,
}

impl StepCount {
    /// Returns a step that has counted nothing yet.
    #[must_use]
    pub fn new(kind: &str) -> Self {
        Self { kind: kind.to_owned(), ..Self::default() }
    }

    /// Adds the counts of one batch.
    pub fn add(&mut self, records_in: Option<u64>, records_out: Option<u64>) {
        self.records_in = records_in.map(|count| count.saturating_add(self.records_in.unwrap_or(0)));
        self.records_out = records_out.map(|count| count.saturating_add(self.records_out.unwrap_or(0)));
    }
}

/// The pauses that recoveries have caused in a job's life.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamPauses {
    /// The sum of all pauses, including those that are no longer listed.
    pub total_ms: u64,
    /// The latest pauses, oldest first.
    pub recent: Vec<StreamPause>,
}

impl StreamPauses {
    /// Returns whether no recovery has been recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.recent.is_empty()
    }

    /// Adds a pause, and drops the oldest from the list beyond its limit.
    pub fn add(&mut self, cause: PauseCause, started_at_ms: u64, duration_ms: u64) {
        self.total_ms = self.total_ms.saturating_add(duration_ms);
        self.recent.push(StreamPause { cause, started_at_ms, duration_ms });

        let excess = self.recent.len().saturating_sub(MAX_PAUSES);
        self.recent.drain(..excess);
    }
}

/// The time by which one recovery has delayed a job.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamPause {
    /// What the job has recovered from.
    pub cause: PauseCause,
    /// In milliseconds since the Unix epoch.
    pub started_at_ms: u64,
    /// 0 if the job was no later than usual.
    pub duration_ms: u64,
}

/// What a job has lost; of several at once, the first.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum PauseCause {
    /// Its driver was restarted.
    Driver,
    /// The leading master failed or changed.
    Leader,
    /// An executor or a receiver disconnected or fell silent.
    Executor,
    /// A cause that only a newer driver knows.
    #[default]
    #[serde(other)]
    Other,
}

impl std::fmt::Display for PauseCause {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Driver => "driver",
            Self::Leader => "leader",
            Self::Executor => "executor",
            Self::Other => "other",
        })
    }
}

/// Statistics of one committed batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct BatchStatus {
    /// Number of the batch.
    pub batch: u64,
    /// Records read.
    pub records: u64,
    /// Time from the start of the slots until their results were merged.
    #[serde(rename = "ms")]
    pub processing_ms: u64,
    /// How long after its scheduled time the batch started.
    pub delay_ms: u64,
    /// Latency of the commit, or 0 while unknown.
    pub commit_ms: u64,
    /// Time of the commit, in milliseconds since the Unix epoch.
    #[serde(rename = "at")]
    pub committed_at_ms: i64,
    /// Generation of the driver that ran the batch.
    pub generation: u64,
    /// How far the watermark was behind the wall clock at the commit.
    pub watermark_lag_ms: Option<u64>,
    /// Backlog of a Kafka source after the batch.
    #[serde(rename = "ahead")]
    pub backlog_records: Option<u64>,
    /// Backlog of a file or receiver source after the batch.
    #[serde(rename = "ahead_bytes")]
    pub backlog_bytes: Option<u64>,
    /// Size of the keyed state files after the batch.
    pub state_bytes: Option<u64>,
}

/// A driver's report of what its job is stalled on. It outlives the driver, so it may be stale.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct StallNote {
    generation: Option<u64>,
    #[serde(rename = "for")]
    reason: Option<String>,
    cause: Option<StallCause>,
}

/// The target that holds a sender up. It counts only while the [`StallNote`] in the same register does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct AwaitedTarget {
    /// The name of that stream.
    pub target: Option<String>,
}

/// The neighbors of a stream in a chain, as the job's register lists them once a driver has claimed it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ChainLinks {
    /// The streams that may feed it.
    pub senders: Vec<String>,
    /// The streams that it feeds.
    pub targets: Vec<String>,
}

/// The part of its pipeline that a job is stalled on; of several, the first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StallCause {
    /// The source does not deliver.
    Source,
    /// Executors are missing.
    Executors,
    /// The sink does not accept output.
    Sink,
    /// Anything else, such as storage.
    #[serde(other)]
    Other,
}

impl StallNote {
    /// Returns the cause that [`Self::current_reason`] describes.
    #[must_use]
    pub fn cause(&self) -> StallCause {
        self.cause
            .unwrap_or_else(|| legacy_text::parse_stall_cause(self.reason.as_deref().unwrap_or_default()))
    }

    /// Returns what the job is stalled on, given the state and generation of its driver. A note counts only while the
    /// driver that wrote it is running.
    #[must_use]
    pub fn current_reason(&self, state: DriverState, generation: u64) -> Option<&str> {
        let is_current = state == DriverState::DriverRunning && self.generation == Some(generation);
        if is_current { self.reason.as_deref() } else { None }
    }
}

/// What the dashboard shows of a job besides its status.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct StreamDetails {
    /// The steps from source to sink, each as its kind and description.
    pub pipeline: Vec<(String, String)>,
    /// Number of executors that the job asks for.
    pub executors: Option<u64>,
    /// Resources of one executor, such as `cpus:1;mem:256`.
    pub executor_resources: String,
    /// The latest samples, oldest first.
    pub samples: Vec<RecordSample>,
}

impl StreamDetails {
    /// Appends a step. An overlong pipeline keeps its first steps and its last.
    pub fn add_step(&mut self, kind: &str, description: &str) {
        if self.pipeline.len() >= MAX_STEPS {
            self.pipeline.truncate(MAX_STEPS - 2);
            self.pipeline.push(("...".to_owned(), "further steps; see `tepui stream plan`".to_owned()));
        }
        self.pipeline.push((kind.to_owned(), abridge(description)));
    }

    /// Appends a sample, and drops the oldest of its kind beyond the limit.
    pub fn add_sample(&mut self, sample: RecordSample) {
        let mut same_kind =
            (0..self.samples.len()).rev().filter(|index| self.samples[*index].kind == sample.kind);
        if let Some(oldest) = same_kind.nth(MAX_SAMPLES_PER_KIND - 1) {
            self.samples.remove(oldest);
        }
        self.samples.push(sample);
    }
}

/// Why a record is not in a job's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum SampleKind {
    /// Its window had closed.
    Late,
    /// It is invalid.
    Bad,
}

/// An example of a late or bad record.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordSample {
    /// Late or bad.
    pub kind: SampleKind,
    /// The batch that read the record.
    pub batch: u64,
    /// What is wrong with it.
    pub reason: String,
    /// The start of the record.
    pub record: String,
}

impl RecordSample {
    /// Creates a sample with redacted and truncated texts, and without a batch.
    #[must_use]
    pub fn new(kind: SampleKind, reason: &str, record: &str) -> Self {
        Self { kind, batch: 0, reason: abridge(reason), record: abridge(record) }
    }
}

fn abridge(text: &str) -> String {
    truncate(&escape_control(&redact_text(text)), MAX_TEXT_BYTES).into_owned()
}

/// The part of a job's register of receivers that says where their WALs are.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct WalLocations {
    disks: Vec<WalLocation>,
    /// IDs of the disks without a receiver whose WALs have all their replicas elsewhere.
    redundant: Vec<String>,
    absent: Vec<AbsentWalLocation>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct AbsentWalLocation {
    disk: WalLocation,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct WalLocation {
    id: String,
    agent: String,
    dir: Option<String>,
}

impl WalLocations {
    /// Key of the register.
    pub const KEY: &str = "receivers";
    /// The route at which an agent asks the leader whether a WAL directory is obsolete.
    pub const PATH: &str = "/tepui/v1/wal-directory";

    /// Reads the register. One that another kind of driver has written names no agent.
    #[must_use]
    pub fn parse(value: &[u8]) -> Self {
        serde_json::from_slice(value).unwrap_or_default()
    }

    /// Returns whether the job has WAL directories, and none of them has this file name on any agent.
    #[must_use]
    pub fn excludes_dir(&self, name: &str) -> bool {
        let is_other =
            |disk: &WalLocation| disk.dir.as_ref().is_some_and(|dir| dir.rsplit('/').next() != Some(name));
        let absent = self.absent.iter().map(|absent| &absent.disk);
        !self.disks.is_empty() && self.disks.iter().chain(absent).all(is_other)
    }

    /// Returns whether an agent has a WAL that the job may need.
    #[must_use]
    pub fn includes(&self, agent_id: &str) -> bool {
        self.disks.iter().any(|disk| disk.agent == agent_id && !self.redundant.contains(&disk.id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(text: &str) -> StreamStatus {
        serde_json::from_str(text).unwrap()
    }

    #[test]
    fn the_largest_details_fit_in_a_register_and_keep_both_kinds_of_samples() {
        let (mut details, text) = (StreamDetails::default(), "\"".repeat(1000));
        for kind in [SampleKind::Late, SampleKind::Bad].into_iter().flat_map(|kind| [kind; 50]) {
            details.add_step("filter", &text);
            details.add_sample(RecordSample::new(kind, &text, &text));
        }
        assert_eq!((details.samples.len(), details.samples[9].kind), (20, SampleKind::Late));
        assert!(serde_json::to_vec(&details).unwrap().len() < 64 << 10);
    }

    #[test]
    fn the_sum_of_pauses_includes_those_that_left_the_list() {
        let mut pauses = StreamPauses::default();
        for started_at_ms in 1..=50 {
            pauses.add(PauseCause::Leader, started_at_ms, 10);
        }

        assert_eq!(pauses.total_ms, 500);
        assert_eq!(pauses.recent.len(), MAX_PAUSES);
        assert_eq!(pauses.recent[MAX_PAUSES - 1].started_at_ms, 50);

        let newer = parse(r#"{"pauses":{"recent":[{"cause":"of_a_later_release"}]}}"#);
        assert_eq!(newer.pauses.recent[0].cause, PauseCause::Other);
    }

    #[test]
    fn only_a_topic_with_an_inline_position_has_a_backlog_of_records() {
        let inline = r#""committed":{"position":{"t-0":{"offset":7,"size":10},"t-1":{"offset":6,"size":5}}}"#;
        assert_eq!(parse(&format!(r#"{{"source":"id",{inline}}}"#)).backlog_records(), Some(3));
        assert_eq!(parse(&format!("{{{inline}}}")).backlog_records(), None);
        let spilled = r#"{"source":"id","committed":{"position":{"$file":{"name":"x","bytes":5}}}}"#;
        assert_eq!(parse(spilled).backlog_records(), None);
    }

    #[test]
    fn state_is_measured_in_both_register_formats() {
        let measure = |state: &str| parse(&format!(r#"{{"committed":{{"state":{state}}}}}"#)).state_bytes();
        assert_eq!(measure(r#"{"base":{"bytes":4},"deltas":[{"bytes":6}]}"#), Some(10));
        assert_eq!(measure(r#"{"shards":[{"base":null},{"base":{"bytes":5}}],"deltas":[]}"#), Some(5));
        assert_eq!(parse("{}").state_bytes(), None);
    }

    #[test]
    fn a_stall_note_counts_only_while_its_driver_runs() {
        let note: StallNote = serde_json::from_str(r#"{"generation":2,"for":"its sink"}"#).unwrap();
        assert_eq!(note.current_reason(DriverState::DriverRunning, 2), Some("its sink"));
        assert_eq!(note.current_reason(DriverState::DriverRunning, 3), None);
        assert_eq!(note.current_reason(DriverState::DriverFinished, 2), None);
    }

    #[test]
    fn the_text_of_a_stall_counts_only_without_a_typed_cause() {
        for (note, expected) in [
            (r#"{"for":"its sink: full"}"#, StallCause::Sink),
            (r#"{"for":"its executors: none; and for its sink: full"}"#, StallCause::Executors),
            (r#"{"for":"the output","cause":"sink"}"#, StallCause::Sink),
            (r#"{"for":"its sink: full","cause":"of_a_later_release"}"#, StallCause::Other),
        ] {
            assert_eq!(serde_json::from_str::<StallNote>(note).unwrap().cause(), expected, "{note}");
        }
    }
}
