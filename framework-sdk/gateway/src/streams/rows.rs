//! The routes that read a stream's output. Rows pass through as raw JSON, so that no number is rounded.

use schemars::JsonSchema;
use serde::Serialize;
use serde_json::value::RawValue;
use serde_json::{Map, Value};
use tepui_streaming::tail::{MAX_TAIL_ROWS, TailQuery};
use tepui_workloads::streams::{self, DEFAULT_TAIL_ROWS, RowTable, TailReport};

use crate::call::{Call, Reply};
use crate::error::ApiError;
use crate::route::{MAX_INTEGER, Parameter, ValueKind};

pub(super) const LIMIT: Parameter = Parameter {
    name: "limit",
    description: "The most rows to return, which are the latest. The default is 20.",
    kind: ValueKind::Integer { min: 1, max: MAX_TAIL_ROWS as u64 },
};
pub(super) const AFTER: Parameter = Parameter {
    name: "after",
    description: "Returns only rows of later batches. To follow a stream, pass the `batch` of the last row.",
    kind: ValueKind::Integer { min: 0, max: MAX_INTEGER },
};

/// A sample of a stream's latest committed rows.
#[derive(Serialize, JsonSchema)]
pub(super) struct StreamTail {
    /// The last committed batch when the request began.
    batch: u64,
    /// All rows up to that batch, sampled or not.
    output_rows: u64,
    /// No further rows follow, unless the stream is resumed.
    ended: bool,
    /// Why recent rows may be missing.
    warning: Option<String>,
    /// The names in `values`, in the order of the output.
    columns: Vec<String>,
    /// Oldest first.
    rows: Vec<SampledRow>,
}

#[derive(Serialize, JsonSchema)]
struct SampledRow {
    batch: u64,
    committed_at_ms: u64,
    /// A long value is cut, or the last columns are missing.
    truncated: bool,
    #[schemars(with = "Map<String, Value>")]
    values: Box<RawValue>,
}

/// The table of a register sink.
#[derive(Serialize, JsonSchema)]
pub(super) struct StreamTable {
    /// The last batch that changed it; 0 before the first.
    batch: u64,
    /// The names in the rows, in the order of the output.
    columns: Vec<String>,
    /// The latest row of each key.
    #[schemars(with = "Vec<Map<String, Value>>")]
    rows: Vec<Box<RawValue>>,
}

pub(super) async fn read_tail(call: Call) -> Result<Reply, ApiError> {
    let limit = call.integer(LIMIT.name).map_or(DEFAULT_TAIL_ROWS, |count| count as usize);
    let query = TailQuery::new(call.integer(AFTER.name).unwrap_or(0), limit);
    let TailReport { batch, output_rows, ended, warning, columns, rows } =
        Box::pin(streams::read_tail(call.client(), call.name(), query)).await?;

    let rows = rows.into_iter().map(|row| SampledRow {
        batch: row.batch,
        committed_at_ms: row.committed_at_ms,
        truncated: row.truncated,
        values: row.values,
    });
    Ok(Reply::ok(&StreamTail { batch, output_rows, ended, warning, columns, rows: rows.collect() }))
}

pub(super) async fn read_table(call: Call) -> Result<Reply, ApiError> {
    let RowTable { batch, columns, rows } = Box::pin(streams::read_table(call.client(), call.name())).await?;
    Ok(Reply::ok(&StreamTable { batch, columns, rows }))
}
