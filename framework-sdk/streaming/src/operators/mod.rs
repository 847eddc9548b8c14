//! Stream operators, compiled from a job: filter, map, split, call, project, join, deduplicate, window, aggregate.
//!
//! They are pure: rows in, rows or mergeable partial aggregates out. All results are exact and ordered, so a slot is
//! deterministic wherever and however often it runs.

mod accumulate;
mod aggregate;
mod calendar_windows;
mod deduplicate;
mod fixed_windows;
mod float_sum;
mod groups;
mod pipeline;
mod stateful;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use accumulate::Accumulator;
pub use accumulate::Overflow;
pub(crate) use aggregate::{Aggregator, Observed, watermark_event_ms, watermark_ms};
pub(crate) use deduplicate::{Deduplicator, SeenKey, SeenKeys};
pub(crate) use groups::{GroupId, GroupLayout, GroupTable, StoredGroup, merge_sorted};
pub(crate) use pipeline::{OperatorError, Pipeline};
pub(crate) use stateful::StatefulOperators;
