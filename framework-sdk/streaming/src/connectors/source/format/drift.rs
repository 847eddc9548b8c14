//! Schema drift: input that the columns of a job, inferred from a sample, do not cover. Only a job that sets
//! `detect_drift` looks for it.
//!
//! A value that its type would change into another one, such as the postcode `02134`, is a bad record. Anything else is
//! a finding, which becomes a note in the job's status: a new column should not stop a stream.

use std::collections::BTreeSet;

use super::content::directory_of;
use super::error::{FormatError, excerpt};
use super::json::{JsonDecoder, MAX_DEPTH};
use super::layout::{ColumnOrigin, Layout};
use super::name::partition_values;
use super::sample::list_members;
use crate::connectors::parquet::read_schema;
use crate::connectors::source::SourceError;
use crate::language::job::{DriftCheck, FileFormat, Source};
use crate::language::value::{Type, Value};
use crate::storage::register::{DriftFinding, DriftKind, MAX_DRIFT_FINDINGS};

/// A float has no more significant digits than this.
pub(crate) const MAX_FLOAT_DIGITS: usize = 17;
/// Maximum length of a column's name in a finding, in characters.
const MAX_NAME_CHARS: usize = 128;

/// Returns whether `value` would not be the same to a reader as `text`, from which it was parsed.
fn loses_spelling(text: &str, value: &Value) -> bool {
    let text = text.trim();
    match value {
        Value::Bool(_) => !text.eq_ignore_ascii_case("true") && !text.eq_ignore_ascii_case("false"),
        Value::Int(_) | Value::Decimal(_) | Value::ScaledDecimal { .. } => {
            is_code(text) || has_bare_exponent(text)
        }
        Value::Float(_) => is_code(text) || is_rounded(text, value),
        _ => false,
    }
}

/// Recognizes what only looks like a number, such as `007` and `+4930123`.
fn is_code(text: &str) -> bool {
    match text.strip_prefix('-').unwrap_or(text).as_bytes() {
        [b'+', digits @ ..] => digits.iter().all(u8::is_ascii_digit),
        [b'0', b'0'..=b'9', ..] => true,
        _ => false,
    }
}

/// Recognizes a code such as `12E3`.
fn has_bare_exponent(text: &str) -> bool {
    let is_digits = |part: &str| part.bytes().all(|byte| byte.is_ascii_digit());
    text.split_once(['e', 'E']).is_some_and(|(left, right)| is_digits(left) && is_digits(right))
}

fn is_rounded(text: &str, value: &Value) -> bool {
    if let (Ok(integer), Some(float)) = (text.parse::<i128>(), value.to_f64()) {
        return float as i128 != integer;
    }

    let mantissa = text.split(['e', 'E']).next().unwrap_or(text);
    mantissa.trim_matches(['-', '0', '.', ',']).bytes().filter(u8::is_ascii_digit).count() > MAX_FLOAT_DIGITS
}

/// Recognizes a number such as `1.10`, which as a version differs from `1.1`.
pub(crate) fn is_padded(text: &str) -> bool {
    text.split_once('.').is_some_and(|(_, fraction)| matches!(fraction.as_bytes(), [b'1'..=b'9', .., b'0']))
}

/// Looks for drift in the records of one range.
pub(crate) struct DriftDetector<'a> {
    source: &'a Source,
    keys: &'a DriftCheck,
    file: &'a str,
    /// The offset of the current record.
    pub(crate) offset: u64,
    declared: BTreeSet<&'a str>,
    /// The fields that no column reads and that have had no value, by number and name. `None` before the first record.
    unread_fields: Option<Vec<(usize, String)>>,
    findings: Vec<DriftFinding>,
}

impl<'a> DriftDetector<'a> {
    /// Returns `None` if the job does not look for drift.
    pub(crate) fn new(source: &'a Source, file: &'a str) -> Option<Self> {
        let keys = source.drift.as_ref()?;
        let ignored = keys.ignored_columns.iter().map(String::as_str);
        Some(Self {
            source,
            keys,
            file,
            offset: 0,
            declared: source.list_field_names().into_iter().chain(ignored).collect(),
            unread_fields: None,
            findings: Vec::new(),
        })
    }

    /// Checks the value of column `index`, which was parsed from the untyped field `text`.
    pub(crate) fn check_field(&mut self, index: usize, text: &str, value: &Value) -> Result<(), FormatError> {
        let column = &self.source.columns[index].name;
        if matches!(value, Value::Decimal(_) | Value::ScaledDecimal { .. })
            && is_padded(text.trim())
            && self.keys.watch_zeros.contains(column)
        {
            self.add(DriftKind::Respelled, column);
        }
        self.check_spelling(index, text, value)
    }

    /// Checks the JSON `object` that `json` has just decoded, given its `members` by column, and their `values`.
    pub(crate) fn check_object<'m>(
        &mut self,
        json: &JsonDecoder,
        object: &[u8],
        members: impl Iterator<Item = (usize, &'m str)>,
        values: &[Value],
    ) -> Result<(), FormatError> {
        if json.take_skipped() {
            self.find_unread_members(&String::from_utf8_lossy(object), "", 0);
        }
        for (index, member) in members {
            self.check_member(index, member, &values[index])?;
        }
        Ok(())
    }

    fn check_member(&mut self, index: usize, member: &str, value: &Value) -> Result<(), FormatError> {
        let string = member.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        match (value, string) {
            (
                Value::Int(_)
                | Value::Decimal(_)
                | Value::ScaledDecimal { .. }
                | Value::Float(_)
                | Value::Bool(_),
                Some(text),
            ) => {
                self.check_spelling(index, text, value)?;
            }
            // JSON has no codes among its numbers.
            (Value::Float(_), None) if is_rounded(member, value) => {
                return self.check_spelling(index, member, value);
            }
            (Value::Text(_), None) => {}
            _ => return Ok(()),
        }

        self.add(DriftKind::OtherJsonType, &self.source.columns[index].name);
        Ok(())
    }

    fn check_spelling(&self, index: usize, text: &str, value: &Value) -> Result<(), FormatError> {
        if !loses_spelling(text, value) {
            return Ok(());
        }

        let column = self.source.columns[index].name.clone();
        Err(FormatError::LostSpelling { column, text: excerpt(text), value: value.to_text().into_owned() })
    }

    /// Checks a CSV record or a line, given the text of each of its fields or groups by number.
    pub(super) fn check_fields<'t>(
        &mut self,
        layout: &Layout,
        text_of: impl Fn(usize) -> Option<&'t [u8]>,
        values: &[Value],
    ) -> Result<(), FormatError> {
        let mut unread = self.unread_fields.take().unwrap_or_else(|| list_unread_fields(layout));
        for (_, name) in unread
            .extract_if(.., |(number, _)| text_of(*number).is_some_and(|text| !text.trim_ascii().is_empty()))
        {
            self.add_unread(&name);
        }
        self.unread_fields = Some(unread);

        for (index, (origin, value)) in layout.origins.iter().zip(values).enumerate() {
            if let ColumnOrigin::Field(number) = origin
                && matches!(
                    value,
                    Value::Bool(_)
                        | Value::Int(_)
                        | Value::Decimal(_)
                        | Value::ScaledDecimal { .. }
                        | Value::Float(_)
                )
                && let Some(text) = text_of(*number).and_then(|text| str::from_utf8(text).ok())
            {
                self.check_field(index, text, value)?;
            }
        }
        Ok(())
    }

    fn add_unread(&mut self, name: &str) {
        if !self.keys.ignored_columns.contains(name) {
            self.add(DriftKind::UndeclaredColumn, name);
        }
    }

    fn find_unread_members(&mut self, object: &str, prefix: &str, depth: usize) {
        for (name, member) in list_members(object).unwrap_or_default() {
            let path = if prefix.is_empty() { name } else { format!("{prefix}{name}") };
            if member == "null" || self.declared.contains(path.as_str()) {
                continue;
            }

            let inner = format!("{path}.");
            if member.starts_with('{')
                && depth < MAX_DEPTH
                && self.declared.iter().any(|name| name.starts_with(&inner))
            {
                self.find_unread_members(member, &inner, depth + 1);
            } else {
                self.add(DriftKind::UndeclaredColumn, &path);
            }
        }
    }

    /// Checks what the records of a file do not show: its partition, and the columns of a Parquet file.
    pub(super) fn check_file(&mut self, layout: &Layout) -> Result<(), SourceError> {
        let source = self.source;
        let mut names: Vec<String> = partition_values(self.file).into_iter().map(|(key, _)| key).collect();
        if layout.format == FileFormat::Parquet {
            let input = directory_of(source, self.file)?.location().open_input(self.file);
            let stored =
                input.and_then(|mut file| read_schema(&mut file)).map_err(SourceError::io(self.file))?;
            names.extend(stored.into_iter().map(|(name, _)| name));
        }

        for name in names {
            if !self.declared.iter().any(|column| is_within(&name, column) || is_within(column, &name)) {
                self.add(DriftKind::UndeclaredColumn, &name);
            }
        }

        for (column, origin) in source.columns.iter().zip(&layout.origins) {
            if let ColumnOrigin::Partition(Some(text)) = origin
                && column.kind != Type::Text
                && column.kind.parse(text).is_some_and(|value| loses_spelling(text, &value))
            {
                self.add(DriftKind::Respelled, &column.name);
            }
        }
        Ok(())
    }

    fn add(&mut self, kind: DriftKind, column: &str) {
        let column =
            &column[..column.char_indices().nth(MAX_NAME_CHARS).map_or(column.len(), |(index, _)| index)];
        let is_known = self.findings.iter().any(|found| found.kind == kind && found.column == column);
        if !is_known && self.findings.len() < MAX_DRIFT_FINDINGS {
            let file = self.file.to_owned();
            self.findings.push(DriftFinding {
                kind,
                column: column.to_owned(),
                file,
                offset: self.offset,
                line: None,
            });
        }
    }

    /// Adds the findings to `all`, unless they are there.
    pub(crate) fn finish(self, all: &mut Vec<DriftFinding>) {
        for finding in self.findings {
            finding.add_to(all);
        }
    }
}

fn list_unread_fields(layout: &Layout) -> Vec<(usize, String)> {
    let groups = layout.pattern.iter().flat_map(|pattern| pattern.0.capture_names().enumerate());
    let groups = groups.filter_map(|(number, name)| Some((number, name?.to_owned())));
    let fields = layout.header.iter().cloned().enumerate().chain(groups);
    fields.filter(|(number, _)| !layout.origins.contains(&ColumnOrigin::Field(*number))).collect()
}

/// Returns whether the Parquet column or partition key `name` is `column` or one of its fields, in any letter case.
pub(crate) fn is_within(name: &str, column: &str) -> bool {
    let name = name.trim().to_lowercase();
    name.strip_prefix(&column.trim().to_lowercase())
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}
