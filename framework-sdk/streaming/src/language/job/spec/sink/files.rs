//! The keys of the file sink. Its settings are fields of [`Sink`], because every sink stages files.

use std::path::Path;

use tepui_job_file::keys::{Key, KeyGroup};

use super::rolling::{self, read_rolling};
use super::{Sink, SinkCompression, SinkFormat, SinkProperties, SinkSpec, SinkTarget};
use crate::language::job::Guarantee;
use crate::language::job::parse::section::Section;
use crate::language::job::spec::bucket::{BUCKET_KEYS, BucketUse, read_files_path};
use crate::language::value::Column;

const FORMATS: [(&str, SinkFormat); 5] = [
    ("csv", SinkFormat::Csv),
    ("tsv", SinkFormat::Tsv),
    ("jsonl", SinkFormat::Jsonl),
    ("lines", SinkFormat::Lines),
    ("parquet", SinkFormat::Parquet),
];
const COMPRESSIONS: [(&str, SinkCompression); 3] =
    [("none", SinkCompression::None), ("gzip", SinkCompression::Gzip), ("zstd", SinkCompression::Zstd)];

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "sink",
    keys: &[
        Key::path("path").required().about("Output directory, or [`s3://bucket/prefix`](#s3)"),
        Key::choice("format", &FORMATS)
            .default("csv")
            .about("`\"csv\"`, `\"tsv\"`, `\"jsonl\"`, `\"parquet\"`, or `\"lines\"` for a single column"),
        Key::choice("compression", &COMPRESSIONS)
            .default_note("`\"zstd\"` for Parquet, else `\"none\"`")
            .about("{choices}"),
        Key::boolean("escape_formulas").about(
            "CSV and TSV: prefix `'` to text that starts with `=`, `+`, `-`, `@`, a tab or a line break, so \
             that a spreadsheet does not evaluate it",
        ),
    ],
    includes: &[rolling::KEYS, BUCKET_KEYS],
};

pub(crate) struct FileOutput;

impl SinkSpec for FileOutput {
    fn properties(&self) -> SinkProperties {
        SinkProperties { kind: "files", guarantee: Guarantee::ExactlyOnce, capabilities: &[] }
    }

    fn describe(&self, sink: &Sink) -> String {
        let rolling = sink.rolling.as_ref().map(|rolling| format!(", {}", rolling.describe()));
        format!("{} files in {}{}", sink.format.extension(), sink.path.display(), rolling.unwrap_or_default())
    }

    fn advise_on_columns(&self, _has_added: bool, _has_removed: bool) -> &'static str {
        "; earlier files keep their columns, so readers must match them by name and widen their types, as DuckDB does \
         only with `union_by_name = true`"
    }
}

pub(super) fn read(section: &mut Section<'_>, columns: &[Column], _: &Path) -> Sink {
    let (path, bucket) = read_files_path(section, BucketUse::Sink);
    let format = section.choice("format", &FORMATS);
    let rolling = read_rolling(section, columns);
    let count =
        columns.len().saturating_sub(rolling.as_ref().map_or(0, |rolling| rolling.partition_by.len()));
    if format == SinkFormat::Lines && count > 1 {
        section.report(
            "format",
            format!("`lines` writes one column, but the output has {count}; select one with `project`"),
        );
    }

    let default = if format == SinkFormat::Parquet { SinkCompression::Zstd } else { SinkCompression::None };
    let compression = section.optional_choice("compression", &COMPRESSIONS).unwrap_or(default);

    let escape_formulas = section.boolean("escape_formulas");
    if escape_formulas && !matches!(format, SinkFormat::Csv | SinkFormat::Tsv) {
        section.report("escape_formulas", "applies only to the formats `csv` and `tsv`");
    }
    Sink { path, format, target: SinkTarget::Files, compression, escape_formulas, bucket, rolling }
}
