//! The sections of a job's state. Each belongs to one feature, and is committed together with the job's position.
//!
//! The stored document is flat. The fields with `#[serde(skip)]` are stored through [`super::Register`], and the others
//! beside it. A new field needs a line in [`Sections::serialize`].

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};
use serde_json::Value;
use tepui_proto::stream_status::{StepCount, StreamPauses, StreamProblem};

use super::{
    Absences, BatchStats, DriftFinding, DropWindow, EndOffsets, LateAccount, LeaderEpochs, Outflow,
    PlanStamp, TablePin, TableStatus, TableVersion, WaitingOutput,
};
use crate::language::job::{Revisions, RulesVersion, Signature};
use crate::language::time::repeated_hour::LocalMarks;
use crate::language::value::CutColumns;
use crate::operators::watermark::WatermarkTracker;
use crate::storage::FileRef;
use crate::storage::file_index::IndexSnapshot;
use crate::storage::wal::endpoint::WalEndpoint;

/// The rest of a job's state. Of it, the commit protocol changes only the revisions and what belongs to a plan.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Sections {
    pub(crate) definition: DefinitionSection,
    pub(crate) source: SourceSection,
    pub(crate) time: TimeSection,
    pub(crate) schema: SchemaSection,
    pub(crate) changes: ChangeSection,
    pub(crate) tables: TableSection,
    pub(crate) output: OutputSection,
    pub(crate) status: StatusSection,
}

/// Which job has built the position, and under which rules.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct DefinitionSection {
    #[serde(skip)]
    pub(crate) job: String,
    #[serde(skip)]
    pub(crate) topology_hash: String,
    #[serde(skip)]
    pub(crate) run: Option<String>,
    #[serde(skip)]
    pub(crate) source_id: Option<String>,
    #[serde(skip)]
    pub(crate) source_kind: Option<String>,
    #[serde(skip)]
    pub(crate) guarantee: Option<String>,
    #[serde(skip)]
    pub(crate) savepoint: Option<PathBuf>,
    /// The job's position was begun by release 0.1.0, whose rules it keeps.
    pub(crate) legacy: bool,
    /// The rules that the job's position was begun with.
    #[serde(default = "RulesVersion::released")]
    pub(crate) rules: RulesVersion,
    /// Describes the job that has the topology hash. `None` before format 4.
    pub(crate) signature: Option<Signature>,
    pub(crate) revisions: Revisions,
    /// Where the checkpoint and the shared directories were at the last commit, by job file key. Empty if an older
    /// version wrote the register.
    pub(crate) paths: BTreeMap<String, PathBuf>,
    /// The first batch after each move to a directory or bucket. Its dead letters in the cluster are from a plan that
    /// the move dropped.
    pub(crate) moved_batches: BTreeSet<u64>,
}

/// What a source stores beside the position. The planned parts count only once their batch is committed.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct SourceSection {
    pub(crate) end_offsets: EndOffsets,
    pub(crate) leader_epochs: LeaderEpochs,
    /// The file index as of the last commit. `None` for other sources, and until a position of 0.1.0 is migrated.
    pub(crate) files: Option<IndexSnapshot>,
    /// The file index once the planned batch is committed.
    pub(crate) planned_files: Option<IndexSnapshot>,
    /// The disks that hold the job's WALs, so that a savepoint can find them without the other registers.
    pub(crate) wal_disks: Vec<WalEndpoint>,
}

/// Event time, and the records that came too late.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct TimeSection {
    /// The job has no watermark before the end of its input, so no record is late.
    pub(crate) holds_watermark: bool,
    pub(crate) watermark: WatermarkTracker,
    /// The ID of the last request to reset the watermark that a driver has accepted.
    pub(crate) watermark_reset: Option<String>,
    /// `None` if an older version made the last plan.
    pub(crate) stamp: Option<PlanStamp>,
    pub(crate) kept_late: LateAccount,
    pub(crate) drop_window: Option<DropWindow>,
    /// The last time of each split that is near an hour which its zone repeats.
    pub(crate) local_marks: LocalMarks,
}

/// What the input has lacked, so that a field that disappears is noticed.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct SchemaSection {
    /// The declared columns that no JSON record has had. `None` before the first such record.
    pub(crate) absent_columns: Option<BTreeSet<String>>,
    /// What the input and the lookup tables have lacked.
    pub(crate) absences: Absences,
    /// The sum over the tables in `absences`, for the status.
    pub(crate) unmatched_records: Option<u64>,
}

/// What a stream of change events has shown.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ChangeSection {
    /// The columns, grouped by the stamp, as JSON, of the oldest change that had their field.
    pub(crate) change_fields: BTreeMap<String, Vec<String>>,
    /// A mirror has read changes without a key, and has reported that.
    pub(crate) has_keyless_changes: bool,
    /// The job has committed a batch whose changes have their log positions, which release 0.3.0 did not store.
    pub(crate) has_stamped_changes: bool,
}

/// The lookup tables that change.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct TableSection {
    /// By table, the version that was pinned last.
    pub(crate) table_versions: BTreeMap<String, TableVersion>,
    pub(crate) table_pin: TablePin,
}

/// The rows that are on their way to the sink.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct OutputSection {
    /// The keyed state has results that no batch has written, because the job writes only final rows.
    pub(crate) withholds_rows: bool,
    /// The output of a running aggregate has changed, so the next batch writes all its keys.
    pub(crate) rewrites_keys: bool,
    /// Set once the job has had a sink with rolled files.
    pub(crate) waiting_output: Option<WaitingOutput>,
    /// The outputs of the last batch that no file has: their encrypted content by staged name.
    pub(crate) embedded_output: BTreeMap<String, String>,
    /// PostgreSQL has rejected rows of the last batch. They are counted, and their dead letters are stored.
    pub(crate) rejections_counted: bool,
    /// The last request to realign the sink that a driver has accepted.
    pub(crate) realignment: Option<u64>,
    pub(crate) outflow: Option<Outflow>,
}

/// What operators see of the job. It can affect the size and the time of a batch, but never a result.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct StatusSection {
    #[serde(skip)]
    pub(crate) error: Option<String>,
    #[serde(skip)]
    pub(crate) warning: Option<String>,
    #[serde(skip)]
    pub(crate) unread_bytes: Option<u64>,
    #[serde(skip)]
    pub(crate) limit_records: u64,
    #[serde(skip)]
    pub(crate) stats: Vec<BatchStats>,
    /// Input that the declared columns have not covered.
    pub(crate) drift: Vec<DriftFinding>,
    pub(crate) skipped_files: Option<u64>,
    pub(crate) lookup_tables: Vec<TableStatus>,
    /// The approximate size of a large source directory, which the masters compare with its limit.
    pub(crate) source_files: Option<u64>,
    /// The columns of which any batch has cut digits.
    pub(crate) cut_columns: CutColumns,
    /// This field and the next two, `error` and `warning` derive from the driver's conditions.
    pub(crate) notes: Vec<String>,
    pub(crate) problems: Vec<StreamProblem>,
    pub(crate) pinned_error: Option<String>,
    /// An older driver drops this field and the next, so they need no new format.
    pub(crate) pauses: StreamPauses,
    /// The start of the pause that a restart of the driver has caused, until a driver has resumed the job.
    pub(crate) paused_since_ms: Option<u64>,
    /// `source.from` and `sink.to`, for those who may not read the job file.
    pub(crate) senders: Vec<String>,
    pub(crate) targets: Vec<String>,
    /// An older driver drops these too.
    pub(crate) step_counts: Vec<StepCount>,
}

impl Sections {
    pub(super) fn read(document: &Value) -> serde_json::Result<Self> {
        Ok(Self {
            definition: Deserialize::deserialize(document)?,
            source: Deserialize::deserialize(document)?,
            time: Deserialize::deserialize(document)?,
            schema: Deserialize::deserialize(document)?,
            changes: Deserialize::deserialize(document)?,
            tables: Deserialize::deserialize(document)?,
            output: Deserialize::deserialize(document)?,
            status: Deserialize::deserialize(document)?,
        })
    }

    pub(crate) fn state_files(&self) -> impl Iterator<Item = &FileRef> {
        let tables = self.tables.table_versions.values().flat_map(|version| version.files.iter());
        self.source.state_files().chain(tables)
    }
}

impl<'de> Deserialize<'de> for Sections {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::read(&Value::deserialize(deserializer)?).map_err(de::Error::custom)
    }
}

impl Serialize for Sections {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let Self { definition, source, time, schema, changes, tables, output, status } = self;
        let mut map = serializer.serialize_map(None)?;

        put(&mut map, "legacy", &definition.legacy)?;
        map.serialize_entry("rules", &definition.rules)?;
        put(&mut map, "signature", &definition.signature)?;
        put(&mut map, "revisions", &definition.revisions)?;
        put(&mut map, "holds_watermark", &time.holds_watermark)?;
        put(&mut map, "watermark", &time.watermark)?;
        put(&mut map, "watermark_reset", &time.watermark_reset)?;
        put(&mut map, "stamp", &time.stamp)?;
        put(&mut map, "kept_late", &time.kept_late)?;
        put(&mut map, "drop_window", &time.drop_window)?;
        put(&mut map, "end_offsets", &source.end_offsets)?;
        put(&mut map, "leader_epochs", &source.leader_epochs)?;
        put(&mut map, "withholds_rows", &output.withholds_rows)?;
        put(&mut map, "rewrites_keys", &output.rewrites_keys)?;
        put(&mut map, "files", &source.files)?;
        put(&mut map, "planned_files", &source.planned_files)?;
        put(&mut map, "absent_columns", &schema.absent_columns)?;
        put(&mut map, "absences", &schema.absences)?;
        put(&mut map, "unmatched_records", &schema.unmatched_records)?;
        put(&mut map, "table_versions", &tables.table_versions)?;
        put(&mut map, "table_pin", &tables.table_pin)?;
        put(&mut map, "lookup_tables", &status.lookup_tables)?;
        put(&mut map, "drift", &status.drift)?;
        put(&mut map, "skipped_files", &status.skipped_files)?;
        put(&mut map, "source_files", &status.source_files)?;
        put(&mut map, "paths", &definition.paths)?;
        put(&mut map, "moved_batches", &definition.moved_batches)?;
        put(&mut map, "waiting_output", &output.waiting_output)?;
        put(&mut map, "embedded_output", &output.embedded_output)?;
        put(&mut map, "rejections_counted", &output.rejections_counted)?;
        put(&mut map, "change_fields", &changes.change_fields)?;
        put(&mut map, "has_keyless_changes", &changes.has_keyless_changes)?;
        put(&mut map, "has_stamped_changes", &changes.has_stamped_changes)?;
        put(&mut map, "realignment", &output.realignment)?;
        put(&mut map, "outflow", &output.outflow)?;
        put(&mut map, "local_marks", &time.local_marks)?;
        put(&mut map, "cut_columns", &status.cut_columns)?;
        put(&mut map, "notes", &status.notes)?;
        put(&mut map, "problems", &status.problems)?;
        put(&mut map, "wal_disks", &source.wal_disks)?;
        put(&mut map, "pinned_error", &status.pinned_error)?;
        put(&mut map, "pauses", &status.pauses)?;
        put(&mut map, "paused_since_ms", &status.paused_since_ms)?;
        put(&mut map, "senders", &status.senders)?;
        put(&mut map, "targets", &status.targets)?;
        put(&mut map, "step_counts", &status.step_counts)?;
        map.end()
    }
}

/// Writes a field, unless it has its default value.
fn put<M: SerializeMap, T: Serialize + Default + PartialEq>(
    map: &mut M,
    key: &str,
    value: &T,
) -> Result<(), M::Error> {
    if *value == T::default() { Ok(()) } else { map.serialize_entry(key, value) }
}

impl SourceSection {
    /// Makes the planned parts the committed ones.
    pub(crate) fn commit_plan(&mut self, is_last_batch: bool) {
        self.files = self.planned_files.take();
        self.end_offsets = self.end_offsets.after_commit(is_last_batch);
        self.leader_epochs.commit();
    }

    /// Forgets the planned files. What the plan has found out about a topic stays, since that is resolved only once.
    pub(crate) fn drop_plan(&mut self) {
        self.planned_files = None;
        self.end_offsets = self.end_offsets.after_commit(false);
        self.leader_epochs.commit();
    }

    pub(crate) fn state_files(&self) -> impl Iterator<Item = &FileRef> {
        self.files.iter().chain(&self.planned_files).flat_map(|index| &index.segments)
    }
}

impl OutputSection {
    /// Returns the files of waiting rows, which are in the sink's staging directory.
    pub(crate) fn waiting_files(&self) -> impl Iterator<Item = &FileRef> {
        self.waiting_output.iter().flat_map(WaitingOutput::files)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn every_field_is_written_under_its_name() {
        let lines: Vec<&str> = include_str!("sections.rs").lines().collect();
        let of_sections = lines.iter().position(|line| line.contains("struct DefinitionSection")).unwrap();

        let stored = lines[of_sections..].windows(2).filter(|pair| pair[0].trim() != "#[serde(skip)]");
        let fields =
            stored.filter_map(|pair| Some(pair[1].strip_prefix("    pub(crate) ")?.split_once(':')?.0));
        let names: Vec<&str> = fields.filter(|name| !name.starts_with("fn ")).collect();
        assert!(names.contains(&"paused_since_ms"), "{names:?}");

        for name in names {
            let writes = |line: &&str| {
                line.contains(&format!("\"{name}\", &")) && line.ends_with(&format!(".{name})?;"))
            };
            assert!(lines.iter().any(writes), "`Sections::serialize` lacks `{name}`");
        }
    }
}
