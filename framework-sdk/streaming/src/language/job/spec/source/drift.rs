//! The keys with which a source reports input that its columns do not cover.
//!
//! They do not affect records already read, so they are not in the topology hash.

use std::collections::BTreeSet;

use super::Input;
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::MAX_COLUMNS;

/// The settings of `detect_drift = true`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DriftCheck {
    /// Columns of the input that are known, and not read.
    pub(crate) ignored_columns: BTreeSet<String>,
}

impl DriftCheck {
    pub(super) fn read(section: &mut Section<'_>, input: &Input) -> Option<Self> {
        if !matches!(input, Input::Files(_)) {
            return None;
        }

        let is_enabled = section.boolean("detect_drift", false);
        let ignored = section.texts("ignored_columns", MAX_COLUMNS).unwrap_or_default();
        is_enabled.then(|| Self { ignored_columns: ignored.into_iter().collect() })
    }
}
