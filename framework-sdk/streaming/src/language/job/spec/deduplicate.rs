//! The `[deduplicate]` section: its type and validation.

use serde::Serialize;
use tepui_job_file::keys::{Key, KeyGroup};

use super::aggregate::read_keys;
use super::window::{MAX_WINDOW, MIN_WINDOW, millis};
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::MAX_COLUMNS;
use crate::language::value::Column;

const NULLS: [(&str, NullKeys); 2] = [("distinct", NullKeys::Distinct), ("equal", NullKeys::Equal)];

pub(crate) const KEYS: KeyGroup = KeyGroup {
    reference: "deduplicate",
    keys: &[
        Key::texts("keys", MAX_COLUMNS)
            .default_note("all columns")
            .about("1 to {max} columns that identify a record"),
        Key::choice("nulls", &NULLS)
            .default_note("`\"distinct\"` with `keys`, else `\"equal\"`")
            .about("Whether a key that contains a null can match another"),
        Key::duration("within", MIN_WINDOW, MAX_WINDOW)
            .default_note("required unless `source.finite`")
            .about("Records this far apart or more are not duplicates; {min} to {max}"),
    ],
    includes: &[],
};

/// Deduplication by key, after the operators and before the aggregation. The first record in input order is kept.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Deduplicate {
    pub keys: Vec<String>,
    /// A record is a duplicate only of one that is less than this time away. `None` for no limit.
    pub within_ms: Option<i64>,
    /// Not in the topology hash: the stored keys keep their meaning.
    #[serde(skip)]
    pub(crate) nulls: NullKeys,
}

/// How keys that contain a null compare.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NullKeys {
    /// Such a key identifies nothing, as in a unique constraint.
    Distinct,
    /// As in `SELECT DISTINCT`.
    Equal,
}

impl Deduplicate {
    pub(crate) fn read(section: &mut Section<'_>, columns: &[Column], is_finite: bool) -> Self {
        let keys = read_keys(section, columns);
        if keys.as_ref().is_some_and(Vec::is_empty) {
            section.report("keys", "must list at least one column; omit it to compare all columns");
        }
        if !is_finite && !section.has("within") {
            section.report(
                "within",
                "missing: unless the source is finite, set how long to remember a key, such as \"1h\"",
            );
        }

        let nulls = if keys.is_some() { NullKeys::Distinct } else { NullKeys::Equal };
        Self {
            nulls: section.optional_choice("nulls", &NULLS).unwrap_or(nulls),
            keys: keys.unwrap_or_else(|| columns.iter().map(|column| column.name.clone()).collect()),
            within_ms: section.optional_duration("within").map(millis),
        }
    }
}
