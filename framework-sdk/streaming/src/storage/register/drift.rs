//! Stored findings of schema drift. Slots report them, and the register keeps the first of each for the job's status.

use serde::{Deserialize, Serialize};

/// Maximum number of findings of a slot and of a job. Objects that are used as maps have arbitrarily many members.
pub(crate) const MAX_DRIFT_FINDINGS: usize = 12;

/// How the input differs from the declared columns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum DriftKind {
    /// The input has a value that no column reads.
    UndeclaredColumn,
    /// A JSON string is read as a number, or another JSON value as text.
    OtherJsonType,
    /// A number may be a version or a code, whose zeros matter.
    Respelled,
}

/// The first place at which a column has drifted in one way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DriftFinding {
    pub(crate) kind: DriftKind,
    pub(crate) column: String,
    pub(crate) file: String,
    pub(crate) offset: u64,
    /// Such as `line 3`. The driver adds it, because that reads the file again.
    pub(crate) line: Option<String>,
}

impl DriftFinding {
    /// Appends this finding to `all`, unless that has one like it or is full.
    pub(crate) fn add_to(self, all: &mut Vec<Self>) {
        let is_known = all.iter().any(|other| other.kind == self.kind && other.column == self.column);
        if !is_known && all.len() < MAX_DRIFT_FINDINGS {
            all.push(self);
        }
    }
}
