//! The validated job specification. Only validation constructs these types, so their users can rely on its rules.

pub(super) mod aggregate;
pub(super) mod artifact;
pub(super) mod bucket;
pub(super) mod call;
pub(super) mod checkpoint;
pub(super) mod deduplicate;
pub(crate) mod directory;
pub(super) mod executors;
pub(super) mod generator;
pub(super) mod guarantee;
pub(super) mod join;
pub(super) mod kafka;
pub(super) mod receiver;
pub(super) mod registry;
pub(super) mod restart;
pub(super) mod secrets;
pub(super) mod selection;
pub(super) mod shared_client;
pub(super) mod sink;
pub(super) mod source;
pub(super) mod split;
pub(super) mod window;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;

pub(crate) use self::aggregate::MAX_AGGREGATES;
pub use self::aggregate::{Aggregate, AggregateFunction, AggregateParameters, AggregateValue};
pub use self::deduplicate::Deduplicate;
pub(crate) use self::deduplicate::NullKeys;
pub use self::executors::Executors;
pub(crate) use self::selection::order::Order;
pub use self::window::{CalendarUnit, Window};
use super::expr::Expr;
use super::expr::term::Term;
use super::parse::validate;
use super::{
    Call, Checkpoint, FunctionRegistry, Guarantee, JobError, Join, OnBadRecord, OnLate, RestartPolicy,
    Revisions, Rules, RulesVersion, RunSchedule, Sink, SinkCapability, Source, Split, edit, topology,
};
use crate::language::digest::hex_sha256;
use crate::language::time::Zone;
use crate::language::value::{Column, Type};

/// A validated streaming job.
#[derive(Clone, Debug)]
pub struct Job {
    /// Also the driver's name, and the scope of the job's registers.
    pub name: String,
    /// Role to which the resources of driver and executors are allocated.
    pub role: String,
    /// Unix user of the driver and executors. If `None`, they run as the user of the driver's agent.
    pub user: Option<String>,
    /// The secrets that the driver and executors get, in the syntax of `--secret`.
    pub(crate) secrets: Vec<String>,
    /// Number of slots that a batch is split into. They run in parallel.
    pub slots: u32,
    pub source: Source,
    pub schedule: Option<RunSchedule>,
    pub operators: Vec<Operator>,
    pub deduplicate: Option<Deduplicate>,
    pub aggregate: Option<Aggregate>,
    pub(crate) order: Option<Order>,
    pub sink: Sink,
    pub checkpoint: Checkpoint,
    pub batch: Batch,
    /// `None` if the job file sets `batch.interval_ms`.
    pub(crate) default_interval: Option<Duration>,
    /// `None` if the job file sets `batch.max_records`.
    pub(crate) default_max_records: Option<u64>,
    pub executors: Executors,
    pub(crate) executor_settings: executors::ExecutorSettings,
    /// Memory limit up to which a driver that runs out of memory is relaunched with more.
    pub driver_max_mem_mib: u64,
    /// Memory limit of the arrays of one group.
    pub(crate) max_array_bytes: u64,
    pub back_pressure: BackPressure,
    /// Retry policy for slots that fail with transient errors.
    pub supervision: RestartPolicy,
    /// URI from which agents fetch the program that runs the job. If `None`, they run `tepui`.
    pub binary: Option<String>,
    /// The uploaded files that the driver and executors get.
    pub(crate) artifacts: Vec<artifact::JobArtifact>,
    /// The user-defined functions that the job calls.
    pub(crate) functions: FunctionRegistry,
    /// If set, its functions take the place of `functions`.
    pub(crate) python: Option<Box<call::python::PythonModule>>,
    /// The client of the receivers' WALs, if the job has any.
    pub(crate) wal_client: shared_client::SharedClient,
    /// The current rules after parsing. Drivers and executors replace them with those of the job's position.
    pub(crate) rules: Rules,
    /// The key `rules`. The job must not continue under older ones.
    pub(crate) adopts_rules: Option<RulesVersion>,
    /// The time zone of expressions. `None` under rules that read every time in UTC.
    pub(crate) zone: Option<Zone>,
    /// The job file sets `zone`, which then applies under any rules.
    pub(crate) declares_zone: bool,
    /// What the current rules change in the job's expressions, even if it runs under older ones.
    pub(crate) usage: super::expr::Usage,
    /// Empty after parsing. Drivers and executors take them from the register.
    pub(crate) revisions: Revisions,
    /// The TOML source. It is passed to drivers and executors, which validate it again.
    pub(crate) text: String,
    /// The key `operators` of that text.
    pub(crate) written_operators: Option<Arc<toml::Value>>,
}

impl Job {
    /// Parses and validates a job file.
    ///
    /// # Errors
    /// All problems found, each with its key.
    pub fn from_toml_str(text: &str) -> Result<Self, JobError> {
        let mut job = validate::parse_job(text)?;
        job.check_mirror()?;
        job.check_table_keys()?;
        job.inherit_header_encodings();
        Ok(job)
    }

    /// Returns the job with relative paths resolved against `base`.
    ///
    /// # Errors
    /// If the job is no longer valid with the resolved paths.
    pub fn with_base(&self, base: &Path) -> Result<Self, JobError> {
        // A directory also knows the tables that no operator joins.
        let tables = self.source.directory().into_iter().flat_map(|dir| &dir.tables);
        let tables = tables.filter(|(_, path)| path.is_relative());
        let changes: Vec<_> = self
            .paths()
            .chain(tables.map(|(name, path)| (format!("tables.{name}.path"), path.as_path())))
            .map(|(key, path)| (key, toml::Value::String(base.join(path).display().to_string())))
            .collect();
        let changes: Vec<_> = changes.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();

        let mut job = Self::from_toml_str(&edit(&self.text, &changes)?)?;
        job.checkpoint.local_dir = base.join(&self.checkpoint.local_dir);
        job.usage.sql_warnings.clone_from(&self.usage.sql_warnings);
        Ok(Self { functions: self.functions.clone(), ..job }.with_rules(self.rules))
    }

    /// Returns whether the job's expressions fit the types that they have under `version`.
    pub(crate) fn is_valid_under(&self, version: RulesVersion) -> bool {
        validate::reread_expressions(self, version.into()).is_some()
    }

    /// Returns the job under `rules`. One that is not valid under them keeps its expressions.
    pub(crate) fn with_rules(&self, rules: impl Into<Rules>) -> Self {
        let rules = rules.into();
        let mut job =
            validate::reread_expressions(self, rules).unwrap_or_else(|| Self { rules, ..self.clone() });
        job.source.notation.rules = rules;
        job
    }

    /// Returns the job with another `executors.count`, and without its user-defined functions.
    pub(crate) fn with_executor_count(&self, count: u32) -> Result<Self, JobError> {
        Self::from_toml_str(&edit(&self.text, &[("executors.count", toml::Value::Integer(count.into()))])?)
    }

    /// Returns the first relative path, with its key. A job that has one cannot run on other hosts.
    pub fn relative_path(&self) -> Option<(String, &Path)> {
        self.paths().find(|(_, path)| path.is_relative())
    }

    pub(crate) fn paths(&self) -> impl Iterator<Item = (String, &Path)> {
        let fixed =
            self.source.spec().paths().into_iter().chain(self.sink.paths()).chain(self.checkpoint.paths());
        let fixed = fixed
            .filter(|(key, path)| !key.ends_with("password_file") || secrets::secret_name(path).is_none());
        let fixed = fixed.chain(self.python.iter().flat_map(|module| module.paths()));
        let tables = self.list_table_files().into_iter();
        let tables = tables.filter(|(_, path)| secrets::secret_name(path).is_none());
        fixed.map(|(key, path)| (key.to_owned(), path)).chain(tables).chain(self.registry_paths())
    }

    /// Returns the TOML that this job was parsed from.
    pub fn as_toml(&self) -> &str {
        &self.text
    }

    /// Returns the columns that reach the sink or the aggregation, in order.
    pub fn pipeline_columns(&self) -> Vec<Column> {
        let mut columns = self.source.record_columns();
        for operator in &self.operators {
            operator.apply_schema(&mut columns);
        }
        columns
    }

    /// Returns the columns of the output, in order.
    pub fn output_columns(&self) -> Vec<Column> {
        Order::apply_schema(
            self.order.as_ref(),
            output_columns(self.pipeline_columns(), self.aggregate.as_ref()),
        )
    }

    /// Returns whether the job file or a program has set the interval, which then also holds with a backlog.
    pub(crate) fn has_batch_interval(&self) -> bool {
        self.default_interval != Some(self.batch.interval)
    }

    /// Returns whether a batch starts as soon as there is input. The default interval is then only the longest pause.
    pub(crate) fn starts_on_arrival(&self) -> bool {
        self.source.properties().is_live
        && !self.source.finite
        && !self.has_batch_interval()
        // A job begun before 0.3.0 keeps the batches that its sink is used to.
        && self.rules.applies(super::Correction::BatchesOnArrival)
        && self.sink.has(SinkCapability::SmallBatches)
        && !matches!(self.checkpoint.backend, checkpoint::CheckpointBackend::Bucket(_))
        // The watermark advances between batches, so more of them would make more records late.
        && !self.estimates_watermark()
    }

    /// Returns whether nothing but time and predictable memory limits the size of a batch.
    pub(crate) fn can_grow_batches(&self) -> bool {
        let source = &self.source;
        let is_unbounded =
            |operator: &Operator| operator.can_expand() || matches!(operator, Operator::Join(_));
        // Other sinks take a batch in one request or transaction.
        self.sink.writes_files()
        // Messages are planned without their sizes, or held in memory one by one.
        && source.directory().is_some()
        && !self.operators.iter().any(is_unbounded)
        // Dead letters are limited per slot.
        && !matches!(source.on_bad_record, OnBadRecord::DeadLetter)
        && source.event_time.as_ref().is_none_or(|time| time.on_late != OnLate::DeadLetter)
    }

    pub(crate) fn has_max_records(&self) -> bool {
        self.default_max_records != Some(self.batch.max_records)
    }

    /// Returns whether the job has windows, or keyed state that expires.
    pub(crate) fn has_timed_state(&self) -> bool {
        self.aggregate.as_ref().is_some_and(|a| a.window != Window::Running { expire_after_ms: None })
            || self.deduplicate.as_ref().is_some_and(|d| d.within_ms.is_some())
    }

    /// Returns whether the results of the job, or of its targets, depend on a watermark of event time.
    pub(crate) fn uses_watermark(&self) -> bool {
        self.source.event_time.is_some() && (self.has_timed_state() || self.forwards_records())
    }

    /// Returns how many bytes of late records the job keeps, if it keeps them by default.
    pub(crate) fn find_late_bound(&self) -> Option<u64> {
        if self.rules.applies(super::Correction::KeptLateRecords) {
            self.find_default_late_bound()
        } else {
            None
        }
    }

    /// Like [`Self::find_late_bound`], whatever the job's rules.
    pub(super) fn find_default_late_bound(&self) -> Option<u64> {
        let time = self.source.event_time.as_ref()?;
        let has_default = !time.has_on_late && time.on_late == OnLate::Drop;
        (has_default && self.has_timed_state()).then_some(time.max_late_bytes)
    }

    pub(crate) fn keeps_late_records(&self) -> bool {
        self.source.event_time.as_ref().is_some_and(|time| time.on_late == OnLate::DeadLetter)
            || self.find_late_bound().is_some()
    }

    /// Returns the job's processing guarantee.
    pub fn guarantee(&self) -> Guarantee {
        Guarantee::of(self)
    }

    /// Returns the topology hash, which covers everything that determines the meaning of committed state. A driver
    /// continues a register with a different hash only if the position and the state keep their meaning.
    ///
    /// Batch sizes, executors and bad-record handling may change freely. So may directories, provided their contents
    /// move too: the source files, the state, and the published output of the last batch.
    pub fn topology_hash(&self) -> String {
        topology::hash(self)
    }

    pub(crate) fn can_resume(&self, topology_hash: &str) -> bool {
        topology::is_compatible(self, topology_hash)
    }

    /// Returns a hash of the job file's exact text. An executor accepts a driver with the same hash.
    pub(crate) fn text_hash(&self) -> String {
        hex_sha256(self.text.as_bytes())
    }

    /// Returns a hash of the job file that ignores `executors.count`, which does not affect an executor.
    pub(crate) fn work_hash(&self) -> String {
        // The text has been parsed before, so this cannot fail.
        let text = edit(&self.text, &[("executors.count", toml::Value::Integer(1))]).unwrap_or_default();
        hex_sha256(text.as_bytes())
    }
}

/// Returns the columns before `[order]`, given those that reach the sink or the aggregation.
pub(super) fn output_columns(columns: Vec<Column>, aggregate: Option<&Aggregate>) -> Vec<Column> {
    let Some(aggregate) = aggregate else { return columns };
    let mut output = Vec::new();
    if !matches!(aggregate.window, Window::Running { .. }) {
        output.extend(
            ["window_start", "window_end"].map(|name| Column { name: name.to_owned(), kind: Type::Time }),
        );
    }
    output.extend(aggregate.keys.iter().filter_map(|key| columns.iter().find(|c| c.name == *key).cloned()));
    output.extend(aggregate.values.iter().map(|v| Column { name: v.name.clone(), kind: v.output }));
    output.extend(aggregate.list_ranked_columns());
    aggregate.selection.apply_schema(output)
}

/// One step of the pipeline.
#[derive(Clone, Debug)]
pub enum Operator {
    Filter(Expr),
    /// A computed column. It replaces the column of the same name, or is appended.
    Map(Column, Term),
    Split(Split),
    Call(Call),
    Project(Vec<Projection>),
    Join(Box<Join>),
    Unnest(Box<super::Unnest>),
}

impl Operator {
    /// Returns whether one record can become several.
    pub(crate) fn fans_out(&self) -> bool {
        matches!(self, Self::Split(_) | Self::Unnest(_))
            || matches!(self, Self::Call(call) if call.replaces_record())
            || matches!(self, Self::Join(join) if join.fans_out())
    }

    /// Returns whether the size of a record says little about that of its output.
    pub(crate) fn can_expand(&self) -> bool {
        self.fans_out() || matches!(self, Self::Call(_))
    }

    /// Returns whether it only evaluates expressions on one row, so it needs no file and runs no code of the user.
    pub(crate) fn is_scalar(&self) -> bool {
        matches!(self, Self::Filter(_) | Self::Map(..) | Self::Project(_))
    }

    /// Transforms the operator's input columns into its output columns.
    pub(crate) fn apply_schema(&self, columns: &mut Vec<Column>) {
        match self {
            Self::Filter(_) => {}
            Self::Map(output, _) => match columns.iter_mut().find(|column| column.name == output.name) {
                Some(column) => *column = output.clone(),
                None => columns.push(output.clone()),
            },
            Self::Split(split) => {
                if let Some(column) = columns.iter_mut().find(|column| column.name == split.column) {
                    column.name.clone_from(&split.into);
                }
            }
            Self::Unnest(unnest) => unnest.apply_schema(columns),
            Self::Call(call) if call.replaces_record() => columns.clone_from(&call.columns),
            Self::Call(call) => columns.extend_from_slice(&call.columns),
            Self::Project(projections) => *columns = projections.iter().map(|p| p.output.clone()).collect(),
            Self::Join(join) => columns.extend(join.list_outputs()),
        }
    }
}

/// One column of a `project` operator.
#[derive(Clone, Debug, Serialize)]
pub struct Projection {
    pub input: String,
    pub output: Column,
    /// The size of the type that it is cast to. Omitted if `None`, so that the hashes of running jobs do not change.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<super::CastSize>,
    /// The zone in which a time, a date or a text is cast. `None` means UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
}

#[derive(Clone, Debug)]
pub struct Batch {
    /// Shortest time between the starts of two batches. A backlog overrides the default of this and `max_records`.
    /// So does arriving input, if the job writes to Kafka, PostgreSQL or a webhook.
    pub interval: Duration,
    pub max_records: u64,
    /// Uncompressed bytes.
    pub max_bytes: u64,
    /// A slot that has no result after this time gets a second attempt on another executor.
    pub slot_timeout: Duration,
}

#[derive(Clone, Debug)]
pub struct BackPressure {
    pub enabled: bool,
    /// Processing time that batches are sized for.
    pub target: Duration,
    /// Batches are never made smaller than this.
    pub min_records: u64,
    /// Proportional, integral and derivative gains of the PID controller in `batch/backpressure.rs`.
    pub proportional: f64,
    pub integral: f64,
    pub derivative: f64,
}
