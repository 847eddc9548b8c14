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
    /// The decimal columns in which a value such as `1.10` is reported, since it may be a version.
    pub(crate) watch_zeros: BTreeSet<String>,
}

impl DriftCheck {
    pub(super) fn read(section: &mut Section<'_>, input: &Input) -> Option<Self> {
        if !matches!(input, Input::Files(_)) {
            return None;
        }

        let is_enabled = section.boolean("detect_drift", false);
        let mut read_names = |key| section.texts(key, MAX_COLUMNS).into_iter().flatten().collect();
        let keys =
            Self { ignored_columns: read_names("ignored_columns"), watch_zeros: read_names("watch_zeros") };
        is_enabled.then_some(keys)
    }
}
