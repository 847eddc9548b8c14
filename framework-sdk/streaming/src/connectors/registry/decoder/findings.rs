//! Change findings: what a slot has noticed about its change events, for the driver to judge before it commits.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::connectors::registry::ChangeStamp;

pub(crate) const DOUBTFUL_NULL_REMEDY: &str =
    "run `ALTER TABLE … REPLICA IDENTITY FULL` in the source database, and have Debezium snapshot the table";

/// The findings of some messages. Columns are those of the source, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct ChangeFindings {
    /// For each column without a default, the oldest change that has its field.
    pub(crate) first_present: BTreeMap<String, ChangeStamp>,
    /// For each such column, the newest change that lacks it.
    pub(crate) last_absent: BTreeMap<String, ChangeStamp>,
    /// The columns with a null that may stand for an unchanged large value.
    pub(crate) doubtful_nulls: BTreeSet<String>,
    pub(crate) has_keyless_change: bool,
    pub(crate) has_skipped_truncate: bool,
}

impl ChangeFindings {
    /// Reads the result of [`Self::store_fields`].
    pub(crate) fn from_stored(fields: &BTreeMap<String, Vec<String>>) -> Self {
        let mut findings = Self::default();
        for (stamp, names) in fields {
            if let Ok(stamp) = serde_json::from_str::<ChangeStamp>(stamp) {
                findings.first_present.extend(names.iter().map(|name| (name.clone(), stamp)));
            }
        }
        findings
    }

    /// Returns `first_present` for the register. Most columns share one stamp.
    pub(crate) fn store_fields(&self) -> BTreeMap<String, Vec<String>> {
        let mut fields: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for (name, stamp) in &self.first_present {
            fields.entry(serde_json::json!(stamp).to_string()).or_default().push(name.clone());
        }
        fields
    }

    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub(crate) fn merge(&mut self, other: &Self) {
        for (name, stamp) in &other.first_present {
            let first = self.first_present.entry(name.clone()).or_insert(*stamp);
            if is_after(first, stamp) {
                *first = *stamp;
            }
        }
        for (name, stamp) in &other.last_absent {
            let last = self.last_absent.entry(name.clone()).or_insert(*stamp);
            if is_after(stamp, last) {
                *last = *stamp;
            }
        }

        self.doubtful_nulls.extend(other.doubtful_nulls.iter().cloned());
        self.has_keyless_change |= other.has_keyless_change;
        self.has_skipped_truncate |= other.has_skipped_truncate;
    }

    /// Describes a column whose field has left the source table. Its nulls would replace real values.
    pub(crate) fn describe_dropped_column(&self, topic: &str) -> Option<String> {
        let (name, absent) = self.last_absent.iter().find(|(name, absent)| {
            let present = self.first_present.get(*name);
            present.is_some_and(|present| absent.shares_table(present) && is_after(absent, present))
        })?;
        Some(format!(
            "{topic}-{}, message at offset {}: the change lacks `{name}`, which earlier changes have; if the source \
             has renamed the column, add the new name to its `aliases`; if it was dropped, remove it from the job, or \
             set `source.on_dropped_column = \"null\"`",
            absent.partition, absent.offset
        ))
    }
}

pub(crate) fn describe_doubtful_nulls(columns: &BTreeSet<String>) -> String {
    let names = Vec::from_iter(columns.iter().map(String::as_str)).join("`, `");
    format!(
        "updates may erase `{names}`: Debezium sends null for a large value of this type that is unchanged"
    )
}

pub(super) fn is_after(stamp: &ChangeStamp, other: &ChangeStamp) -> bool {
    if stamp.partition != other.partition {
        return stamp.is_newer(other) == Some(true);
    }

    if stamp.offset > other.offset {
        stamp.is_newer(other) == Some(true)
    } else {
        other.is_newer(stamp) == Some(false)
    }
}
