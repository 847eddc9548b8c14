//! The `[deduplicate]` section: its type and validation.

use serde::Serialize;

use super::aggregate::read_keys;
use super::window::{MAX_WINDOW, MIN_WINDOW, millis};
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::MAX_COLUMNS;
use crate::language::value::Column;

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
        let keys = read_keys(section, columns, MAX_COLUMNS);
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
            nulls: section.choice(
                "nulls",
                &[("distinct", NullKeys::Distinct), ("equal", NullKeys::Equal)],
                Some(nulls),
            ),
            keys: keys.unwrap_or_else(|| columns.iter().map(|column| column.name.clone()).collect()),
            within_ms: section.duration("within", MIN_WINDOW, MAX_WINDOW).map(millis),
        }
    }
}
