//! The version of the rules by which a job computes its results.

use serde::{Deserialize, Serialize};

use super::parse::section::Section;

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

    /// Returns the version as users see it.
    pub(crate) fn number(self) -> u32 {
        match self {
            Self::V2 => 2,
            Self::V3 => 3,
        }
    }

    /// Reads the key `rules`, and returns whether it is set. It names a version, so that a job file that adopts these
    /// rules does not adopt later ones.
    pub(super) fn read(root: &mut Section<'_>) -> bool {
        let current = u64::from(Self::default().number());
        let is_set = root.has("rules");
        if root.integer("rules", current, 0, u64::from(u32::MAX)) != current {
            root.report(
                "rules",
                format!("must be {current}; without the key, a job keeps the rules of its position"),
            );
        }
        is_set
    }

    /// Returns the note on a job under these rules, unless they are the current ones.
    pub(crate) fn describe_outdated(self, is_stateful: bool) -> Option<String> {
        if self == Self::default() {
            return None;
        }

        let remedy = if is_stateful {
            "its state depends on them, so only a new job, or `stream run --fresh`, gets the current ones"
        } else {
            "it has no state, so `rules = 3` at the top of the job file adopts the current ones at its position"
        };
        Some(format!(
            "the job keeps the rules of release 0.2.0, without later corrections to results; {remedy}"
        ))
    }
}
