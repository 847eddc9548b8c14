//! The topology hash: a fingerprint of the job settings that determine the meaning of committed state.
//!
//! Equal hashes need no further check. Otherwise the signatures decide whether one job can continue the other.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::value::RawValue;

use super::spec::*;
use super::{Generator, Input, Missing, OnBadRecord, SinkFormat, SinkTarget, Taken, TimeFormat};
use crate::language::digest::hex_sha256;
use crate::language::time::Zone;
use crate::language::value::Column;

/// Incremented when the meaning of state or positions changes between versions of this crate.
const FORMAT: u32 = 1;

#[derive(Serialize)]
struct Topology<'a> {
    format: u32,
    /// Omitted if `None`, so that the hashes of running jobs do not change.
    #[serde(skip_serializing_if = "Option::is_none")]
    generator: Option<Generator>,
    /// The topic, and the message part of each column. The cluster may change if it preserves the offsets.
    #[serde(skip_serializing_if = "Option::is_none")]
    kafka: Option<(&'a str, &'a [Taken])>,
    /// Positions in files and in receiver WALs are incompatible.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    received: bool,
    columns: &'a [Column],
    null_values: &'a [String],
    event_time: Option<(&'a str, TimeFormat, u128)>,
    on_bad_record: OnBadRecord,
    operators: Vec<Step<'a>>,
    window: Option<Window>,
    keys: Option<&'a [String]>,
    values: Option<&'a [AggregateValue]>,
    sink_format: SinkFormat,
    /// Omitted for the file sink, so that the hashes of running jobs do not change.
    #[serde(skip_serializing_if = "Option::is_none")]
    sink: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deduplicate: Option<&'a Deduplicate>,
    #[serde(skip_serializing_if = "Option::is_none")]
    zone: Option<&'a Zone>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expire_after_ms: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    order: Option<&'a Order>,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum Step<'a> {
    Filter(&'a super::Expr),
    Map(&'a Column, &'a super::Term),
    /// Input column, output column and separator.
    Split(&'a str, &'a str, Option<&'a str>),
    /// Function name and output columns. The implementation may change.
    Call(&'a str, &'a [Column]),
    Project(&'a [Projection]),
    Unnest(&'a super::Unnest),
    /// Stream column, table key and table columns. The table's file may change.
    Join(&'a str, &'a str, &'a [Column], Missing),
}

/// Returns the topology hash. It ignores `on_bad_record`, which does not affect records already read: a job that
/// stopped at a bad record can resume by skipping it.
pub(super) fn hash(job: &Job) -> String {
    hash_with(job, OnBadRecord::Fail)
}

/// Returns whether state written under `hash` belongs to `job`. Older builds included `on_bad_record` in the hash.
pub(super) fn is_compatible(job: &Job, hash: &str) -> bool {
    [OnBadRecord::Fail, OnBadRecord::Skip, OnBadRecord::DeadLetter]
        .into_iter()
        .any(|policy| hash_with(job, policy) == hash)
}

/// Returns the JSON of each field of the topology that is set.
pub(super) fn list_parts(job: &Job) -> BTreeMap<String, Box<RawValue>> {
    serde_json::from_slice(&serialize(job, OnBadRecord::Fail)).unwrap_or_default()
}

/// Returns `None` for the file sink.
pub(super) fn sink_kind(job: &Job) -> Option<&'static str> {
    match job.sink.target {
        SinkTarget::Files => None,
        SinkTarget::Postgres(_) => Some("postgres"),
        SinkTarget::Webhook(_) => Some("webhook"),
        SinkTarget::Table(_) => Some("register"),
        SinkTarget::Stdout => Some("stdout"),
        SinkTarget::Kafka(_) => Some("kafka"),
    }
}

fn hash_with(job: &Job, on_bad_record: OnBadRecord) -> String {
    hex_sha256(&serialize(job, on_bad_record))
}

fn serialize(job: &Job, on_bad_record: OnBadRecord) -> Vec<u8> {
    let source = &job.source;
    let (window, expire_after_ms) = match job.aggregate.as_ref().map(|a| a.window) {
        Some(Window::Running { expire_after_ms }) => (None, expire_after_ms),
        window => (window, None),
    };

    let topology = Topology {
        format: FORMAT,
        generator: match source.input {
            Input::Generator(generator) => Some(generator),
            _ => None,
        },
        kafka: match &source.input {
            Input::Kafka(topic) => Some((&topic.topic, &topic.taken)),
            _ => None,
        },
        received: matches!(source.input, Input::Received(_)),
        columns: &source.columns,
        null_values: &source.null_values,
        event_time: source
            .event_time
            .as_ref()
            .map(|e| (e.column.as_str(), e.format, e.watermark_delay.as_millis())),
        on_bad_record,
        operators: job
            .operators
            .iter()
            .map(|operator| match operator {
                Operator::Filter(expr) => Step::Filter(expr),
                Operator::Map(column, term) => Step::Map(column, term),
                Operator::Split(split) => Step::Split(&split.column, &split.into, split.separator.as_deref()),
                Operator::Unnest(unnest) => Step::Unnest(unnest),
                Operator::Call(call) => Step::Call(&call.function, &call.columns),
                Operator::Project(projections) => Step::Project(projections),
                Operator::Join(join) => {
                    Step::Join(&join.on.name, &join.table.key, &join.table.columns, join.missing)
                }
            })
            .collect(),
        window,
        keys: job.aggregate.as_ref().map(|a| a.keys.as_slice()),
        values: job.aggregate.as_ref().map(|a| a.values.as_slice()),
        sink_format: job.sink.format,
        sink: sink_kind(job),
        deduplicate: job.deduplicate.as_ref(),
        zone: job.aggregate.as_ref().and_then(|a| a.zone.as_ref()),
        expire_after_ms,
        order: job.order.as_ref(),
    };
    serde_json::to_vec(&topology).expect("plain data with string keys always serializes to JSON")
}
