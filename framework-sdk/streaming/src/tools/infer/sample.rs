//! Input sample: the fields of the first records of some files, by column, and the keys needed to read them.

use std::io;
use std::path::{Path, PathBuf};

use regex::Regex;

use super::columns::are_names_data;
use super::locate::locate_input;
use super::{SampleError, choose_files, quote};
use crate::connectors::parquet::{open_rows, read_schema};
use crate::connectors::source::SourceError;
use crate::connectors::source::files::select_files;
use crate::connectors::source::format::{partition_values, sniff};
use crate::language::job::{Directory, FileFormat, MAX_COLUMNS};
use crate::language::value::{Column, Type};
use crate::tools::local::preview::{TextRow, read_json_rows};

/// The sample of a Parquet file ends once its rows exceed this size as JSON.
const MAX_PARQUET_BYTES: usize = 4 << 20;
/// The common and combined log formats of nginx and Apache.
const ACCESS_LOG_PATTERN: &str = concat!(
    r#"^(?<client>\S+) \S+ (?<user>\S+) \[(?<time>[^\]]+)\] "(?<request>.*?)" (?<status>\d+) (?<bytes>\S+)"#,
    r#"(?: "(?<referer>.*?)" "(?<agent>(?:[^"\\]|\\.)*)")?.*$"#,
);

#[derive(Default)]
pub(super) struct InputSample {
    pub(super) dir: PathBuf,
    /// Lines of `[source]`.
    pub(super) keys: Vec<String>,
    pub(super) columns: Vec<SampledColumn>,
    pub(super) records: usize,
    pub(super) is_comma_separated: bool,
    pub(super) warnings: Vec<String>,
    /// Decided by the first file.
    lacks_header: Option<bool>,
}

pub(super) struct SampledColumn {
    pub(super) name: String,
    pub(super) kind: FieldKind,
    /// Without nulls.
    pub(super) values: Vec<String>,
    /// Number of sampled files that have the column.
    files: usize,
}

/// What the format says about the type of a field.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FieldKind {
    Untyped,
    JsonString,
    JsonLiteral,
    Typed(Type),
}

impl SampledColumn {
    fn new(name: &str, kind: FieldKind) -> Self {
        Self { name: name.to_owned(), kind, values: Vec::new(), files: 1 }
    }
}

pub(super) fn read_sample(input: &Path, base: &Path) -> Result<InputSample, SampleError> {
    let mut dir = locate_input(input, base)?;
    let files = select_files(&dir)?;
    let format = dir.format.unwrap_or(FileFormat::Csv);
    let mut sample = InputSample { dir: dir.path.clone(), ..InputSample::default() };

    if let Some(bucket) = &dir.bucket {
        sample.keys.extend(
            bucket.config.server_keys().iter().map(|(key, value)| format!("{key} = {}", quote(value))),
        );
        sample
            .keys
            .push("#credentials_secret = \"s3\"  # on a cluster, instead of the AWS_* variables".to_owned());
    }
    if !dir.include.is_empty() {
        let patterns: Vec<String> = dir.include.iter().map(|pattern| quote(pattern)).collect();
        sample.keys.push(format!("include = [{}]  # file names, with * and ?", patterns.join(", ")));
    }

    let is_file = if dir.bucket.is_some() { dir.path != input } else { input.is_file() };
    if let Some(other) = files.iter().find(|name| is_file && !dir.include.contains(name)) {
        sample.warn(format!("`include` selects {} files, such as {other}", files.len()));
    }
    if dir.recursive {
        sample.keys.push("recursive = true".to_owned());
    }
    sample.keys.push(format!("format = \"{format}\""));

    let (chosen, max_records) = choose_files(&files);
    let mut tables = 0;
    for name in chosen {
        let columns = match format {
            FileFormat::Parquet => {
                sample.read_parquet(&dir, name, max_records).map_err(SourceError::io(name))?
            }
            _ => sample.read_text(&mut dir, name, max_records)?,
        };
        if !columns.is_empty() {
            tables += 1;
        }
        sample.merge(columns, format);
    }

    if format != FileFormat::JsonLines {
        for SampledColumn { name, .. } in sample.columns.extract_if(.., |column| column.files < tables) {
            sample.warnings.push(format!("`{name}` is left out, because only some of the files have it"));
        }
        if tables > 1 && sample.columns.is_empty() {
            let detail = "its files have no column in common; name one of the files instead";
            return Err(SourceError::invalid(&input.display().to_string(), detail).into());
        }
    }

    if format == FileFormat::Lines {
        sample.split_lines();
    }
    if sample.columns.len() > MAX_COLUMNS {
        sample.warn(format!("only the first {MAX_COLUMNS} of {} columns are read", sample.columns.len()));
        sample.columns.truncate(MAX_COLUMNS);
    }
    Ok(sample)
}

impl InputSample {
    fn warn(&mut self, text: String) {
        if !self.warnings.contains(&text) {
            self.warnings.push(text);
        }
    }

    fn add_rows(&mut self, columns: &mut [SampledColumn], rows: Vec<TextRow>) {
        self.records += rows.len();
        for row in rows {
            for (column, field) in columns.iter_mut().zip(row) {
                column.values.extend(field);
            }
        }
    }

    fn read_text(
        &mut self,
        dir: &mut Directory,
        name: &str,
        max_records: usize,
    ) -> Result<Vec<SampledColumn>, SourceError> {
        let mut raw = sniff(dir, name, max_records as u64)?;
        if !raw.is_utf8 && dir.dialect.encoding.is_none() {
            dir.dialect.encoding = Some(encoding_rs::WINDOWS_1252);
            self.keys.push("encoding = \"windows-1252\"".to_owned());
            self.warn(format!(
                "{name} is not UTF-8, so windows-1252 is assumed; change `encoding` if letters look wrong"
            ));
            raw = sniff(dir, name, max_records as u64)?;
        }

        if raw.malformed > 0 && raw.format.is_delimited() && dir.dialect.escape.is_none() {
            let mut escaping = dir.clone();
            escaping.dialect.escape = Some(b'\\');
            let retried = sniff(&escaping, name, max_records as u64)?;
            if retried.malformed == 0 && retried.rows.len() > raw.rows.len() {
                *dir = escaping;
                raw = retried;
                self.keys.push(r"escape = '\'".to_owned());
                self.warn("a backslash within quotes is read as an escape, as Spark writes it".to_owned());
            }
        }

        self.is_comma_separated |= raw.delimiter == Some(b',');
        let kind = |is_string: &bool| match raw.format {
            FileFormat::JsonLines if *is_string => FieldKind::JsonString,
            FileFormat::JsonLines => FieldKind::JsonLiteral,
            _ => FieldKind::Untyped,
        };
        let named = raw.names.iter().zip(&raw.is_string);
        let mut columns: Vec<_> =
            named.map(|(name, is_string)| SampledColumn::new(name, kind(is_string))).collect();
        self.add_rows(&mut columns, raw.rows);

        let partitions = partition_values(name);
        let is_field = |column: &SampledColumn| partitions.iter().all(|(key, _)| *key != column.name);
        let Some(last_field) = columns.iter().rposition(is_field) else { return Ok(Vec::new()) };
        if raw.format.is_delimited() {
            self.name_by_position(&mut columns[..=last_field]);
        }
        Ok(columns)
    }

    /// Turns the supposed header of a file that has none back into a record.
    fn name_by_position(&mut self, columns: &mut [SampledColumn]) {
        let is_first_file = self.lacks_header.is_none();
        if !*self.lacks_header.get_or_insert_with(|| are_names_data(columns)) {
            return;
        }

        if is_first_file {
            self.keys.push("header = false".to_owned());
            self.warn(
                "the first line is read as a record; if it names the columns, add `skip_lines = 1`"
                    .to_owned(),
            );
        }

        self.records += 1;
        for (number, column) in (1..).zip(columns) {
            column.values.insert(0, std::mem::replace(&mut column.name, format!("column{number}")));
        }
    }

    fn read_parquet(
        &mut self,
        dir: &Directory,
        name: &str,
        max_records: usize,
    ) -> io::Result<Vec<SampledColumn>> {
        let mut file = dir.location().open_input(name)?;
        let mut readable = Vec::new();
        for (name, kind) in read_schema(&mut file)? {
            match kind {
                Some(kind) => readable.push(Column { name, kind }),
                None => self.warn(format!("`{name}` is left out, because its Parquet type is not supported")),
            }
        }

        let rows =
            read_json_rows(&mut open_rows(file, &readable)?, &readable, max_records, MAX_PARQUET_BYTES)?;
        let mut columns: Vec<_> = readable
            .iter()
            .map(|column| SampledColumn::new(&column.name, FieldKind::Typed(column.kind)))
            .collect();
        self.add_rows(&mut columns, rows);

        // Some writers do not mark strings as such, so only the values show that a column is binary.
        let is_binary = |column: &mut SampledColumn| {
            10 * column.values.iter().filter(|value| value.contains('\u{fffd}')).count() > column.values.len()
        };
        for SampledColumn { name, .. } in columns.extract_if(.., is_binary) {
            self.warn(format!("`{name}` is left out, because it has binary values"));
        }

        for (key, value) in partition_values(name) {
            if !columns.iter().any(|column| column.name.eq_ignore_ascii_case(&key)) {
                columns.push(SampledColumn {
                    values: Vec::from_iter(value),
                    ..SampledColumn::new(&key, FieldKind::Untyped)
                });
            }
        }
        Ok(columns)
    }

    /// Adds the columns of one file.
    fn merge(&mut self, columns: Vec<SampledColumn>, format: FileFormat) {
        let names: Vec<String> = columns.iter().map(|column| column.name.clone()).collect();
        for (number, column) in (1..).zip(columns) {
            let name = &column.name;
            if name.is_empty() || names.iter().filter(|other| *other == name).count() > 1 {
                if column.values.iter().any(|value| !value.is_empty()) {
                    self.warn(format!(
                        "column {number} is left out, because its name `{name}` is empty or not unique"
                    ));
                }
                continue;
            }

            // Headers may differ in letter case from file to file.
            let is_same = |known: &&mut SampledColumn| {
                let is_alias = format != FileFormat::JsonLines && known.name.eq_ignore_ascii_case(name);
                known.name == *name || (is_alias && !names.contains(&known.name))
            };
            let Some(known) = self.columns.iter_mut().find(is_same) else {
                self.columns.push(column);
                continue;
            };

            known.kind = match (known.kind, column.kind) {
                (old, new) if old == new || known.values.is_empty() => new,
                (old, _) if column.values.is_empty() => old,
                (FieldKind::Typed(old), FieldKind::Typed(new)) if old.is_number() && new.is_number() => {
                    FieldKind::JsonLiteral
                }
                _ => FieldKind::JsonString,
            };
            known.files += 1;
            known.values.extend(column.values);
        }
    }

    /// Replaces the lines of an access log by their fields.
    fn split_lines(&mut self) {
        let regex = Regex::new(ACCESS_LOG_PATTERN).expect("the literal is a valid pattern");
        let Some(lines) = self.columns.first().map(|column| &column.values) else { return };
        let Some(matches) = lines.iter().map(|line| regex.captures(line)).collect::<Option<Vec<_>>>() else {
            self.keys.push(
                r"# A pattern's named groups are columns: pattern = '(?<level>\w+): (?<text>.*)'".to_owned(),
            );
            return;
        };

        let field = |name| SampledColumn {
            values: matches
                .iter()
                .filter_map(|groups| Some(groups.name(name)?.as_str().to_owned()))
                .collect(),
            ..SampledColumn::new(name, FieldKind::Untyped)
        };
        let fields: Vec<_> =
            regex.capture_names().flatten().map(field).filter(|field| !field.values.is_empty()).collect();

        self.columns.splice(..1, fields);
        self.keys.push(format!("pattern = '{ACCESS_LOG_PATTERN}'"));
    }
}
