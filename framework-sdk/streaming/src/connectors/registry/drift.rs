//! Schema drift in messages that have a schema or an envelope: the fields that have a value, and no column.

use std::collections::BTreeSet;

use super::datum::{Datum, Member, TYPE_MEMBER};
use crate::language::job::{KafkaTopic, Source};
use crate::storage::register::{DriftFinding, DriftKind, MAX_DRIFT_FINDINGS};

/// Maximum length of a field's name in a finding, in bytes.
const MAX_NAME_BYTES: usize = 128;

/// Looks for unread fields in the messages of one partition.
pub(super) struct FieldDrift<'a> {
    /// The paths that are read or ignored, with all that is within them.
    declared: BTreeSet<&'a str>,
    /// The paths of the records of which only some fields are declared.
    parents: BTreeSet<&'a str>,
    /// The path of each unread field, and the offset of its first message.
    found: Vec<(String, u64)>,
}

impl<'a> FieldDrift<'a> {
    /// Returns `None` if the job does not look for drift, or compares its messages as it would the lines of a file.
    pub(super) fn new(source: &'a Source, topic: &KafkaTopic) -> Option<Self> {
        let keys = source.drift.as_ref()?;
        if topic.has_plain_values() {
            return None;
        }

        let ignored = keys.ignored_columns.iter().map(String::as_str);
        let declared: BTreeSet<&str> = source.list_field_names().into_iter().chain(ignored).collect();
        let parents = declared
            .iter()
            .copied()
            .flat_map(|path| path.match_indices('.').map(move |(end, _)| &path[..end]));
        Some(Self { parents: parents.collect(), declared, found: Vec::new() })
    }

    /// Checks the fields of `record`, whose paths start with `prefix`. The keys of a map are data, and not fields.
    pub(super) fn check(&mut self, record: &Datum<'_>, prefix: &str, offset: u64) {
        let (Datum::Record(members) | Datum::Object(members)) = record else { return };
        for member in members {
            if member.value == Datum::Null
                || member.name == TYPE_MEMBER
                || find_path(&self.declared, prefix, member).is_some()
            {
                continue;
            }

            match find_path(&self.parents, prefix, member) {
                Some(parent) if member.value.members().is_some() => {
                    self.check(&member.value, &format!("{parent}."), offset);
                }
                _ => self.add(format!("{prefix}{}", member.name), offset),
            }
        }
    }

    fn add(&mut self, mut path: String, offset: u64) {
        path.truncate(path.floor_char_boundary(MAX_NAME_BYTES));
        if self.found.len() < MAX_DRIFT_FINDINGS && self.found.iter().all(|(known, _)| *known != path) {
            self.found.push((path, offset));
        }
    }

    /// Adds the findings to `all`, unless they are there.
    pub(super) fn finish(self, partition: &str, all: &mut Vec<DriftFinding>) {
        for (column, offset) in self.found {
            let kind = DriftKind::UndeclaredColumn;
            DriftFinding { kind, column, file: partition.to_owned(), offset, line: None }.add_to(all);
        }
    }
}

/// Returns the one of `paths` that leads to `member`, by its name or by a former one.
fn find_path<'a>(paths: &BTreeSet<&'a str>, prefix: &str, member: &Member<'_>) -> Option<&'a str> {
    let mut names = [&*member.name].into_iter().chain(member.aliases.iter().map(String::as_str));
    names.find_map(|name| match prefix {
        "" => paths.get(name).copied(),
        _ => paths.get(format!("{prefix}{name}").as_str()).copied(),
    })
}
