//! Type inference for records that are not in files, such as the messages of a topic.

use super::InferOptions;
use super::columns::{InferredSchema, infer_schema};
use super::sample::InputSample;
use crate::connectors::source::format::{JsonTypes, RawSample};
use crate::language::job::FileFormat;

/// Infers columns from JSON objects. Other records are left out, with a warning.
pub(super) fn infer_json_records(records: &[String], options: &InferOptions) -> InferredSchema {
    let mut raw = RawSample::new(FileFormat::JsonLines);
    for record in records {
        raw.add_object(record, options.flatten);
    }

    let malformed = raw.malformed;
    let mut sample = InputSample::from_records(raw);
    if options.flatten {
        sample.drop_null_objects();
    }

    let mut schema = infer_schema(&sample);
    if malformed > 0 {
        schema
            .warnings
            .push(format!("{malformed} of {} sampled records are not JSON objects", records.len()));
    }
    schema
}

/// Infers columns from the fields of CSV records.
pub(super) fn infer_text_rows(names: &[String], rows: &[Vec<String>]) -> InferredSchema {
    let raw = RawSample {
        delimiter: Some(b','),
        names: names.to_vec(),
        rows: rows.iter().map(|row| row.iter().cloned().map(Some).collect()).collect(),
        json_types: vec![JsonTypes::default(); names.len()],
        ..RawSample::new(FileFormat::Csv)
    };
    infer_schema(&InputSample::from_records(raw))
}
