//! Output preview: reads the first rows of a staged file back as text.

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read};

use serde_json::value::RawValue;

use crate::connectors::parquet::open_rows;
use crate::language::job::{Job, SinkCompression, SinkFormat};
use crate::language::value::Column;
use crate::storage::InputFile;

/// The fields of a row, with `None` for null.
pub(crate) type TextRow = Vec<Option<String>>;

pub(super) fn read_output_rows(job: &Job, file: InputFile, max_rows: usize) -> io::Result<Vec<TextRow>> {
    let format = job.sink.format;
    let columns = job.output_columns();
    let mut content: Box<dyn Read> = match job.sink.compression {
        _ if format == SinkFormat::Parquet => Box::new(open_rows(file, &columns)?),
        SinkCompression::None => Box::new(file),
        SinkCompression::Gzip => Box::new(flate2::read::GzDecoder::new(file)),
        SinkCompression::Zstd => Box::new(zstd::Decoder::new(file)?),
    };

    let field = |text: &str, null: &str| (text != null).then(|| text.to_owned());
    match format {
        SinkFormat::Jsonl | SinkFormat::Parquet => {
            read_json_rows(&mut content, &columns, max_rows, usize::MAX)
        }
        SinkFormat::Csv | SinkFormat::Tsv => {
            let delimiter = if format == SinkFormat::Csv { b',' } else { b'\t' };
            let records = csv::ReaderBuilder::new().delimiter(delimiter).from_reader(content).into_records();
            records
                .take(max_rows)
                .map(|record| Ok(record?.iter().map(|text| field(text, "")).collect()))
                .collect()
        }
        SinkFormat::Lines | SinkFormat::Copy => {
            let null = if format == SinkFormat::Copy { "\\N" } else { "" };

            // A mirror's row ends with a stamp, which is no column.
            let fields = columns.len() + usize::from(format == SinkFormat::Copy);
            let split = |line: String| {
                line.splitn(fields, '\t').take(columns.len()).map(|text| field(text, null)).collect()
            };
            BufReader::new(content).lines().take(max_rows).map(|line| line.map(split)).collect()
        }
    }
}

/// Replaces the rows whose fields at `keys` match an update, and adds other keys while there is room. `rows` are
/// sorted by key.
pub(super) fn upsert_rows(rows: &mut Vec<TextRow>, updates: Vec<TextRow>, keys: &[usize], max_rows: usize) {
    for update in updates {
        match rows.binary_search_by(|row| {
            keys.iter().map(|key| row.get(*key)).cmp(keys.iter().map(|key| update.get(*key)))
        }) {
            Ok(index) => rows[index] = update,
            Err(index) if rows.len() < max_rows => rows.insert(index, update),
            Err(_) => {}
        }
    }
}

/// Reads flat JSON objects, one on each line. Invalid UTF-8 is replaced.
pub(crate) fn read_json_rows(
    content: &mut dyn Read,
    columns: &[Column],
    max_rows: usize,
    max_bytes: usize,
) -> io::Result<Vec<TextRow>> {
    let mut rows = Vec::new();
    let mut bytes = 0;
    for line in BufReader::new(content).split(b'\n').take(max_rows) {
        let line = line?;
        let line = String::from_utf8_lossy(&line);
        let members: BTreeMap<String, &RawValue> = serde_json::from_str(&line)?;
        let field = |column: &Column| match members.get(&column.name)?.get() {
            "null" => None,
            string if string.starts_with('"') => serde_json::from_str(string).ok(),
            // Parquet pads a decimal to the scale of its column.
            number if column.kind.is_decimal() && number.contains('.') => {
                Some(number.trim_end_matches('0').trim_end_matches('.').to_owned())
            }
            other => Some(other.to_owned()),
        };
        rows.push(columns.iter().map(field).collect());

        bytes += line.len();
        if bytes > max_bytes {
            break;
        }
    }
    Ok(rows)
}
