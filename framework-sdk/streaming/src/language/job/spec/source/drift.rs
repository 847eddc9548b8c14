//! The keys with which a source reports input that its columns do not cover.
//!
//! They do not affect records already read, so they are not in the topology hash.

use std::collections::BTreeSet;

use tepui_job_file::keys::{Key, KeyGroup};

use super::{Input, MemberRules, Source};
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::MAX_COLUMNS;
use crate::language::job::{KafkaTopic, MessageFormat, Taken};

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "Drift",
    keys: &[
        Key::boolean("detect_drift")
            .about("Report undeclared columns, and values that their type would change"),
        Key::texts("ignored_columns", MAX_COLUMNS)
            .about("Up to {max} undeclared columns that are not reported"),
        Key::texts("watch_zeros", MAX_COLUMNS).about(
            "Up to {max} `decimal` columns of CSV, TSV or lines, in which a value such as `1.10` is \
             reported",
        ),
    ],
    includes: &[],
};

/// The settings of `detect_drift = true`.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct DriftCheck {
    /// Columns of the input that are known, and not read.
    pub(crate) ignored_columns: BTreeSet<String>,
    /// The decimal columns in which a value such as `1.10` is reported, since it may be a version.
    pub(crate) watch_zeros: BTreeSet<String>,
}

impl KafkaTopic {
    /// Returns whether the values are JSON or CSV without a schema and without an envelope.
    pub(crate) fn has_plain_values(&self) -> bool {
        matches!(self.format, MessageFormat::Json | MessageFormat::Csv) && self.decoding.debezium.is_none()
    }
}

impl Source {
    /// Returns the names by which columns read the fields of a record. For a message, that is its value.
    pub(crate) fn list_field_names(&self) -> Vec<&str> {
        let names = self.columns.iter().map(|column| column.name.as_str());
        let plain_aliases = self.members.aliases.values().flatten().map(String::as_str);
        let Input::Kafka(topic) = &self.input else { return names.chain(plain_aliases).collect() };

        // The row of a change repeats the fields of its key.
        let is_in_row =
            |part: Taken| part == Taken::Value || (part == Taken::Key && topic.decoding.debezium.is_some());
        let mut read: Vec<&str> = plain_aliases.collect();
        for (index, name) in names.enumerate().filter(|(index, _)| is_in_row(topic.taken[*index])) {
            let aliases = topic.decoding.fields.get(index).into_iter().flat_map(|field| &field.aliases);
            read.push(name);
            read.extend(aliases.map(String::as_str));
        }
        read
    }
}

impl DriftCheck {
    pub(super) fn read(section: &mut Section<'_>, input: &Input, members: &MemberRules) -> Option<Self> {
        if !matches!(input, Input::Files(_) | Input::Kafka(_)) {
            if section.has("detect_drift") {
                section.reject("detect_drift", "applies only to files and Kafka");
            }
            return None;
        }

        let is_enabled = section.boolean("detect_drift");
        let watch_zeros = section.texts("watch_zeros").into_iter().flatten().collect();
        let keys = Self { ignored_columns: members.ignored.clone(), watch_zeros };
        is_enabled.then_some(keys)
    }
}
