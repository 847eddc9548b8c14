//! Stream operators, compiled from a validated job: filter, map, split, call, project, join, window, aggregate.
//!
//! They are pure: rows in, rows or mergeable partial aggregates out. All results are exact and ordered, so a slot is
//! deterministic wherever and however often it runs.

mod accumulate;
mod aggregate;
mod fixed_windows;
mod lookup;
mod pipeline;
mod sessions;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use accumulate::Accumulator;
pub use accumulate::Overflow;
pub(crate) use aggregate::{
    Aggregator, GroupKey, KeyedState, Observed, PartialAggregates, watermark_event_ms, watermark_ms,
};
pub(crate) use pipeline::{OperatorError, Pipeline};
