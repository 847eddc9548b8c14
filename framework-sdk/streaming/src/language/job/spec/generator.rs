//! Settings and columns of the `generator` and `nexmark` sources.

use serde::Serialize;

use super::source::{SourceProperties, SourceSpec};
use crate::language::value::{Column, Type};

const NUMBERED_COLUMNS: &[(&str, Type)] = &[
    ("partition", Type::Int),
    ("seq", Type::Int),
    ("key", Type::Int),
    ("amount", Type::Int),
    ("time", Type::Time),
];

/// The columns shared by all NEXMark events.
pub(crate) const NEXMARK_COLUMNS: &[(&str, Type)] = &[
    ("kind", Type::Text),
    // The new person, the seller or the bidder.
    ("person", Type::Int),
    ("auction", Type::Int),
    // The bid or the auction's opening price, in cents.
    ("price", Type::Int),
    // Auctions only.
    ("category", Type::Int),
    // `name` and `state`: people only.
    ("name", Type::Text),
    ("state", Type::Text),
    ("time", Type::Time),
];

/// Generates numbered records (`source/generator.rs`) or NEXMark events (`source/nexmark.rs`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Generator {
    /// Per partition.
    pub records_per_second: u64,
    pub partitions: u64,
    /// Number of records per partition; unbounded if `None`. It does not affect the meaning of positions.
    #[serde(skip)]
    pub records: Option<u64>,
    /// Limit output to `records_per_second`. Otherwise records are generated as fast as they are consumed. Event times
    /// follow the configured rate either way.
    #[serde(skip)]
    pub paced: bool,
    /// If set, generate NEXMark auction events with this seed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nexmark_seed: Option<u64>,
}

impl Generator {
    /// Returns the columns of the generated records.
    pub(crate) fn columns(&self) -> Vec<Column> {
        let columns = if self.nexmark_seed.is_some() { NEXMARK_COLUMNS } else { NUMBERED_COLUMNS };
        columns.iter().map(|&(name, kind)| Column { name: name.to_owned(), kind }).collect()
    }
}

impl SourceSpec for Generator {
    fn properties(&self) -> SourceProperties<'_> {
        SourceProperties { kind: "generator", ..SourceProperties::default() }
    }

    fn describe(&self) -> String {
        let rate = self.records_per_second;
        let partitions = self.partitions;
        let mut text = match self.nexmark_seed {
            Some(_) => format!("generated NEXMark auction events, {rate} per second"),
            None if partitions == 1 => format!("generated records, {rate} per second"),
            None => format!("generated records, {rate} per second in each of {partitions} partitions"),
        };

        if !self.paced {
            text.push_str(" in event time, unthrottled");
        }
        text
    }
}
