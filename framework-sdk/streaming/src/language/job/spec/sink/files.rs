//! The keys of the file sink. Its settings are fields of [`Sink`], because every sink stages files.

use std::path::Path;

use super::rolling::read_rolling;
use super::{Sink, SinkCompression, SinkFormat, SinkProperties, SinkSpec, SinkTarget};
use crate::language::job::Guarantee;
use crate::language::job::parse::section::Section;
use crate::language::job::spec::bucket::{BucketUse, read_files_path};
use crate::language::value::Column;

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
    let formats = [
        ("csv", SinkFormat::Csv),
        ("tsv", SinkFormat::Tsv),
        ("jsonl", SinkFormat::Jsonl),
        ("lines", SinkFormat::Lines),
        ("parquet", SinkFormat::Parquet),
    ];
    let format = section.choice("format", &formats, Some(SinkFormat::Csv));
    let rolling = read_rolling(section, columns);
    let count =
        columns.len().saturating_sub(rolling.as_ref().map_or(0, |rolling| rolling.partition_by.len()));
    if format == SinkFormat::Lines && count > 1 {
        section.report(
            "format",
            format!("`lines` writes one column, but the output has {count}; select one with `project`"),
        );
    }

    let codecs =
        [("none", SinkCompression::None), ("gzip", SinkCompression::Gzip), ("zstd", SinkCompression::Zstd)];
    let default = if format == SinkFormat::Parquet { SinkCompression::Zstd } else { SinkCompression::None };
    let compression = section.choice("compression", &codecs, Some(default));

    let escape_formulas = section.boolean("escape_formulas", false);
    if escape_formulas && !matches!(format, SinkFormat::Csv | SinkFormat::Tsv) {
        section.report("escape_formulas", "applies only to the formats `csv` and `tsv`");
    }
    Sink { path, format, target: SinkTarget::Files, compression, escape_formulas, bucket, rolling }
}
