//! What stands in the register. Field names are read by dashboards and command lines, so they change only with the format.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::codec::FORMAT;
use crate::files::{FileRef, hex_sha256};
use crate::job::{Job, SinkTarget};
use crate::source::{FORGOTTEN, FilePosition, Position, Range};
use crate::state::StateRefs;

/// Batches whose figures are kept.
pub(crate) const MAX_STATS: usize = 60;

/// The whole document.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Register {
    pub format: u32,
    pub job: String,
    pub topology_hash: String,
    /// Tells this job from others of its name, for targets that outlive the cluster. Absent for files.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub run: Option<String>,
    /// Tells the source from another one of its name, for sources that have something like that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// What positions are of, for whoever shows them: `files`, `kafka`, `generator` or `receivers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source_kind: Option<String>,
    /// How often a record counts in the output, whatever fails; in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guarantee: Option<String>,
    /// The savepoint that the job began from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub from: Option<PathBuf>,
    /// The driver that wrote it.
    pub generation: u64,
    /// Where executors find the driver; absent before the first one runs.
    pub driver: Option<DriverAddress>,
    /// Why the last driver stopped, if somebody has to mend it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trouble: Option<String>,
    /// What somebody should mend although the stream goes on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
    /// The input has ended, every window is closed and every file is published or about to be.
    pub finished: bool,
    pub committed: Committed,
    /// The output of the last committed batch has arrived for certain. Written only where no other batch follows at once: that one would
    /// say so as well.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub published: bool,
    /// The batch that is allowed to run next; absent while there is no input.
    pub plan: Option<Plan>,
    /// What of the source lies behind the committed position, as it was when the next batch was planned; for files and receivers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unread_bytes: Option<u64>,
    /// Batch size that back-pressure has arrived at.
    pub limit_records: u64,
    pub totals: Totals,
    /// The newest batches, oldest first. How long the newest one's commit took stands in the register from the next write on.
    pub stats: Vec<BatchStats>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DriverAddress {
    /// `host:port`.
    pub address: String,
    pub generation: u64,
    /// Name of a file in the folders that executors have to see as the driver does; absent if the driver is of an older build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mark: Option<String>,
}

/// Everything that is true after the last committed batch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Committed {
    /// 0 before the first.
    pub batch: u64,
    pub position: Position,
    pub max_event_ms: Option<i64>,
    pub watermark_ms: Option<i64>,
    pub state: StateRefs,
    /// Files of this batch, published right after it was committed. Those of older batches are published for certain.
    pub outputs: Vec<OutputFile>,
}

/// A batch that is allowed to run: exactly what is read, and by which slot.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    pub batch: u64,
    /// Wall clock when it was planned, milliseconds since 1970.
    pub batch_time_ms: i64,
    pub records: u64,
    /// The source has ended: the batch has no input, and closes every window.
    pub end_of_input: bool,
    pub slots: Vec<SlotRanges>,
    /// Positions of the touched files once the batch is committed.
    pub after: Position,
}

/// What one slot reads, in this order.
pub type SlotRanges = Vec<Range>;

impl Plan {
    /// Identifies the plan: answers to another one are not counted.
    pub fn hash(&self) -> String {
        let bytes = serde_json::to_vec(self).expect("plain data with text keys always has a JSON form");
        hex_sha256(&bytes)[..16].to_owned()
    }
}

/// A file of a batch: written under its staged name, then moved to its published one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutputFile {
    /// Name in the staging folder.
    pub staged: String,
    /// Path below the sink's folder.
    pub published: String,
    pub rows: u64,
    pub bytes: u64,
    pub sha256: String,
}

impl OutputFile {
    /// Returns what has to be in the staged file.
    pub(crate) fn reference(&self) -> FileRef {
        FileRef { name: self.staged.clone(), bytes: self.bytes, sha256: self.sha256.clone() }
    }
}

/// Sums over all committed batches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Records read, each once.
    pub records: u64,
    /// Records that a filter held back.
    pub filtered: u64,
    /// Records whose window had ended.
    pub dropped_late: u64,
    /// Records that did not fit the declared types, and were left out.
    pub bad_records: u64,
    pub windows_closed: u64,
    pub output_rows: u64,
    pub output_files: u64,
}

/// Figures of one batch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchStats {
    pub batch: u64,
    pub records: u64,
    /// From the start of the slots to the last answer, milliseconds.
    pub ms: u64,
    /// How much later it began than it was due, because the one before took longer than the interval; milliseconds.
    #[serde(default)]
    pub delay_ms: u64,
    /// Duration of the compare-and-set, milliseconds; 0 while it is not known.
    pub commit_ms: u64,
    /// Wall clock of the commit, milliseconds since 1970.
    pub at: i64,
    pub generation: u64,
    /// How far the watermark was behind the clock then, milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub watermark_lag_ms: Option<u64>,
    /// Messages of a topic that were left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead: Option<u64>,
    /// Bytes of files, or of received records, that were left.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ahead_bytes: Option<u64>,
    /// Of the files with keyed state, if there were any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state_bytes: Option<u64>,
}

impl Register {
    /// The register of a job that has never run.
    pub fn new(job: &Job) -> Self {
        Self {
            format: FORMAT,
            job: job.name.clone(),
            topology_hash: job.topology_hash(),
            run: None,
            source: None,
            source_kind: None,
            guarantee: None,
            from: None,
            generation: 0,
            driver: None,
            trouble: None,
            warning: None,
            finished: false,
            committed: Committed::default(),
            published: false,
            plan: None,
            unread_bytes: None,
            limit_records: job.batch.max_records,
            totals: Totals::default(),
            stats: Vec::new(),
        }
    }

    /// The register with which a job begins.
    pub(crate) fn begin(job: &Job) -> Self {
        let needs_run = !matches!(job.sink.target, SinkTarget::Files);
        Self { run: needs_run.then(|| uuid::Uuid::new_v4().to_string()), ..Self::new(job) }
    }

    pub(crate) fn run(&self) -> &str {
        self.run.as_deref().unwrap_or_default()
    }

    /// Position once the planned batch is committed.
    pub(crate) fn planned_position(&self) -> Position {
        let mut position = self.committed.position.clone();
        for (name, after) in self.plan.iter().flat_map(|plan| &plan.after) {
            // It was planned while the batch before was still running.
            let known = position.get(name).and_then(|at| at.event_ms);
            let after = FilePosition { event_ms: after.event_ms.max(known), ..after.clone() };
            if after.offset == FORGOTTEN {
                position.remove(name);
            } else {
                position.insert(name.clone(), after);
            }
        }
        position
    }

    /// Returns the figures of the last batch that the register itself tells, at this wall clock time.
    pub(crate) fn figures(&self, at: i64) -> BatchStats {
        let Committed { batch, position, watermark_ms, state, .. } = &self.committed;
        let lag_ms = |mark: i64| u64::try_from(at.saturating_sub(mark)).unwrap_or_default();
        let left = position.values().map(|partition| partition.size.saturating_sub(partition.offset));
        BatchStats {
            batch: *batch,
            at,
            generation: self.generation,
            watermark_lag_ms: watermark_ms.filter(|_| !self.finished).map(lag_ms),
            ahead: self.source.is_some().then(|| left.sum()),
            ahead_bytes: self.unread_bytes,
            state_bytes: state.files().map(|file| file.bytes).reduce(u64::saturating_add),
            ..BatchStats::default()
        }
    }

    /// Adds the figures of a batch, and forgets the oldest beyond the limit.
    pub(crate) fn push_stats(&mut self, stats: BatchStats) {
        self.stats.push(stats);
        let excess = self.stats.len().saturating_sub(MAX_STATS);
        self.stats.drain(..excess);
    }
}
