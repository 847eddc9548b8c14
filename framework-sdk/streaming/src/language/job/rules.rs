//! The version of the rules by which a job computes its results.

use serde::{Deserialize, Serialize};

/// The rules by which a job computes. A correction that would change the meaning of stored state, or of output that has
/// begun, applies only from some version on. A job that has a position keeps the version that it began with.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Rules {
    /// Those of a position that release 0.1.0 or 0.2.0 began.
    V2,
    /// The current ones.
    #[default]
    V3,
}

impl Rules {
    /// Returns the rules of a stored position or a task that names none.
    pub(crate) fn released() -> Self {
        Self::V2
    }
}
