//! The lines of a job file's keys.

use std::collections::BTreeMap;

use toml::de::{DeTable, DeValue};

use super::{JobFile, JobFileError};

/// The line of every key and array item, by its full path.
#[derive(Debug, Default)]
pub(super) struct KeyLines(BTreeMap<String, usize>);

impl KeyLines {
    pub(super) fn new(text: &str) -> Self {
        let line_ends: Vec<usize> = text.match_indices('\n').map(|(offset, _)| offset).collect();
        let mut lines = Self::default();
        if let Ok(document) = DeTable::parse(text) {
            lines.collect("", &DeValue::Table(document.into_inner()), &line_ends);
        }
        lines
    }

    fn collect(&mut self, path: &str, value: &DeValue<'_>, line_ends: &[usize]) {
        let dot = if path.is_empty() { "" } else { "." };
        let entries = value.as_table().into_iter().flatten();
        let entries =
            entries.map(|(key, value)| (format!("{path}{dot}{}", key.get_ref()), key.span(), value));
        let items = value.as_array().into_iter().flatten().enumerate();
        let items = items.map(|(index, item)| (format!("{path}[{index}]"), item.span(), item));

        for (path, span, child) in entries.chain(items) {
            self.collect(&path, child.get_ref(), line_ends);
            self.0.insert(path, line_ends.partition_point(|end| *end < span.start) + 1);
        }
    }

    /// Returns the line of a key or, if that is missing, of its nearest parent.
    pub(super) fn find(&self, key: &str) -> Option<usize> {
        let mut parents = std::iter::successors(Some(key), |key| Some(key.rsplit_once(['.', '['])?.0));
        parents.find_map(|key| self.0.get(key).copied())
    }
}

impl JobFile {
    /// Leaves the lines out of later messages, for a text that the user did not write, such as converted JSON.
    #[must_use]
    pub fn without_lines(self) -> Self {
        Self { lines: KeyLines::default(), ..self }
    }
}

impl JobFileError {
    /// Removes the lines, for a text that the user did not write, such as converted JSON.
    #[must_use]
    pub fn without_lines(self) -> Self {
        Self(self.0.into_iter().map(|(_, problem)| (None, problem)).collect())
    }
}

/// Returns the line of a syntax error, and the key that this line sets, if it looks like one.
pub(super) fn locate_syntax_error(text: &str, offset: usize) -> (usize, &str) {
    let index = text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
    let key = text.lines().nth(index).and_then(|line| line.split_once('=')).map_or("", |(key, _)| key.trim());
    let is_key = key.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte));
    (index + 1, if is_key { key } else { "" })
}
