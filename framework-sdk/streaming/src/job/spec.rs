//! The checked form of a job description. Values of these types come only from `check.rs`, so their users rely on them.

use std::path::Path;
use std::time::Duration;

use serde::Serialize;

use super::expr::Expr;
use super::term::Term;
use super::{
    Call, Checkpoint, Guarantee, JobError, Join, Selection, Sink, Source, Split, check, edit, topology,
};
use crate::files::hex_sha256;
use crate::program::Program;
use crate::receiver::RestartPolicy;
use crate::value::{Column, Type};

/// A checked streaming job.
#[derive(Clone, Debug)]
pub struct Job {
    /// Also the driver's name, and the scope of the job's registers.
    pub name: String,
    /// Role in which driver and executors take resources.
    pub role: String,
    /// Pieces that a batch is cut into; they run in parallel.
    pub slots: u32,
    pub source: Source,
    pub operators: Vec<Operator>,
    pub aggregate: Option<Aggregate>,
    pub sink: Sink,
    pub checkpoint: Checkpoint,
    pub batch: Batch,
    pub executors: Executors,
    pub back_pressure: BackPressure,
    /// How often a slot is run again after faults that may pass.
    pub supervision: RestartPolicy,
    /// Where agents fetch the program that runs the job; without it they run `tepui`.
    pub binary: Option<String>,
    /// Has the functions that the job calls.
    pub(crate) program: Program,
    /// The text it was made from; it travels to drivers and executors, which check it again.
    pub(crate) text: String,
}

impl Job {
    /// Checks a job description.
    ///
    /// # Errors
    /// All problems found, each naming its key.
    pub fn from_toml_str(text: &str) -> Result<Self, JobError> {
        check::job(text)
    }

    /// Returns the job with relative paths taken from `base`.
    ///
    /// # Errors
    /// If the changed description does not hold together any more; the original always does.
    pub fn with_base(&self, base: &Path) -> Result<Self, JobError> {
        let changes: Vec<_> = self
            .paths()
            .map(|(key, path)| (key, toml::Value::String(base.join(path).display().to_string())))
            .collect();
        let changes: Vec<_> = changes.iter().map(|(key, value)| (key.as_str(), value.clone())).collect();
        let job = Self::from_toml_str(&edit(&self.text, &changes)?)?;
        Ok(Self { program: self.program.clone(), ..job })
    }

    /// Returns the first folder or file whose path is not absolute: such a job cannot run elsewhere.
    pub fn relative_path(&self) -> Option<(String, &Path)> {
        self.paths().find(|(_, path)| path.is_relative())
    }

    fn paths(&self) -> impl Iterator<Item = (String, &Path)> {
        let fixed = self.source.paths().into_iter().chain(self.sink.paths()).chain(self.checkpoint.paths());
        let tables = self.operators.iter().filter_map(|operator| match operator {
            Operator::Join(join) => {
                Some((format!("tables.{}.path", join.table.name), join.table.path.as_path()))
            }
            _ => None,
        });
        fixed.map(|(key, path)| (key.to_owned(), path)).chain(tables)
    }

    /// Returns the TOML that this job was made from.
    pub fn as_toml(&self) -> &str {
        &self.text
    }

    /// Returns the columns that reach the sink or the aggregation, in order.
    pub fn pipeline_columns(&self) -> Vec<Column> {
        let mut columns = self.source.columns.clone();
        self.operators.iter().for_each(|operator| operator.shape(&mut columns));
        columns
    }

    /// Returns the columns of the output, in order.
    pub fn output_columns(&self) -> Vec<Column> {
        output_columns(self.pipeline_columns(), self.aggregate.as_ref())
    }

    /// Returns how often a record counts in the output, whatever fails.
    pub fn guarantee(&self) -> Guarantee {
        Guarantee::of(self)
    }

    /// Returns a hash of everything that gives committed state its meaning: a driver refuses to continue a register that was
    /// written by a job with another one. Batch sizes, executors and what happens to bad records may change freely; folders too, if
    /// what is in them moves along: the source's files, the state, and the published output of the last batch.
    pub fn topology_hash(&self) -> String {
        topology::hash(self)
    }

    /// Whether this job goes on from state under such a hash.
    pub(crate) fn continues(&self, topology_hash: &str) -> bool {
        topology::is_known(self, topology_hash)
    }

    /// Returns the keys because of which the two jobs cannot go on from each other's state.
    pub(crate) fn differences(&self, other: &Self) -> Vec<&'static str> {
        topology::differences(self, other)
    }

    /// Returns a hash of the description as it was written: executors work for drivers with the same one.
    pub(crate) fn text_hash(&self) -> String {
        hex_sha256(self.text.as_bytes())
    }

    /// Returns the same for descriptions that differ in nothing but `executors.count`, which is no concern of an executor.
    pub(crate) fn work_hash(&self) -> String {
        // The text was read before, so it can be read again.
        let text = edit(&self.text, &[("executors.count", toml::Value::Integer(1))]).unwrap_or_default();
        hex_sha256(text.as_bytes())
    }
}

/// Returns the columns of the output, given those that reach the sink or the aggregation.
pub(super) fn output_columns(columns: Vec<Column>, aggregate: Option<&Aggregate>) -> Vec<Column> {
    let Some(aggregate) = aggregate else { return columns };
    let mut output = vec![
        Column { name: "window_start".to_owned(), kind: Type::Time },
        Column { name: "window_end".to_owned(), kind: Type::Time },
    ];
    output.extend(aggregate.keys.iter().filter_map(|key| columns.iter().find(|c| c.name == *key).cloned()));
    output.extend(aggregate.values.iter().map(|v| Column { name: v.name.clone(), kind: v.output }));
    output
}

/// One step of the pipeline.
#[derive(Clone, Debug)]
pub enum Operator {
    Filter(Expr),
    /// A computed column, in the place of the one of its name or behind the others.
    Map(Column, Term),
    Split(Split),
    Call(Call),
    Project(Vec<Projection>),
    Join(Box<Join>),
}

impl Operator {
    /// Makes of the columns that come in those that go out.
    pub(crate) fn shape(&self, columns: &mut Vec<Column>) {
        match self {
            Self::Filter(_) => {}
            Self::Map(made, _) => match columns.iter_mut().find(|column| column.name == made.name) {
                Some(column) => *column = made.clone(),
                None => columns.push(made.clone()),
            },
            Self::Split(split) => {
                if let Some(column) = columns.iter_mut().find(|column| column.name == split.column) {
                    column.name.clone_from(&split.into);
                }
            }
            Self::Call(call) => columns.clone_from(&call.columns),
            Self::Project(projections) => *columns = projections.iter().map(|p| p.output.clone()).collect(),
            Self::Join(join) => columns.extend(join.table.columns.iter().cloned()),
        }
    }
}

/// One column of a `project` operator.
#[derive(Clone, Debug, Serialize)]
pub struct Projection {
    pub input: String,
    pub output: Column,
}

/// Aggregation by key within windows of event time.
#[derive(Clone, Debug)]
pub struct Aggregate {
    pub window: Window,
    pub keys: Vec<String>,
    pub values: Vec<AggregateValue>,
    pub selection: Selection,
}

/// Windows of event time, since 1970, UTC. The names of the fields tell the forms apart in the topology's hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Window {
    /// `[k·size + offset, (k+1)·size + offset)`.
    Tumbling { size_ms: i64, offset_ms: i64 },
    /// `[k·every + offset, k·every + offset + size)`: a record is in each that covers it.
    Hopping { size_ms: i64, every_ms: i64, offset_ms: i64 },
    /// For each key, records that are less than the gap apart.
    Session { session_gap_ms: i64 },
}

#[derive(Clone, Debug, Serialize)]
pub struct AggregateValue {
    pub name: String,
    pub function: AggregateFunction,
    /// `None` for a count of records.
    pub column: Option<Column>,
    /// Type of the result.
    pub output: Type,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum AggregateFunction {
    /// Records, or records in which the column is present.
    Count,
    /// Zero for no values.
    Sum,
    Min,
    Max,
    Avg,
}

#[derive(Clone, Debug)]
pub struct Batch {
    /// Shortest time between the starts of two batches.
    pub interval: Duration,
    pub max_records: u64,
    /// Uncompressed bytes.
    pub max_bytes: u64,
    /// After this time without an answer a slot is run elsewhere as well.
    pub slot_timeout: Duration,
}

#[derive(Clone, Debug)]
pub struct Executors {
    pub count: u32,
    pub cpus: f64,
    pub mem_mib: u64,
}

#[derive(Clone, Debug)]
pub struct BackPressure {
    pub enabled: bool,
    /// Processing time that batches are sized for.
    pub target: Duration,
    /// Batches are never made smaller than this.
    pub min_records: u64,
    /// Gains of the controller in `batch/pressure.rs`: how much the present error counts, those before it, and the trend.
    pub proportional: f64,
    pub integral: f64,
    pub derivative: f64,
}
