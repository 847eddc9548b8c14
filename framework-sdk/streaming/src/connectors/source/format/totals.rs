//! Total rows: a spreadsheet's last row, which would double every sum if it were read as a record.
//!
//! `Total` may also be a name, so the label is not enough: a number in the row must be the sum of those above it.

use std::io::{ErrorKind, Read};

use super::content::open_content;
use super::layout::Layout;
use super::tokenizer::skip_line_breaks;
use crate::connectors::source::SourceError;
use crate::language::job::Source;
use crate::language::value::number::{MAX_NUMBER_BYTES, Separators};

pub(super) const LABELS: [&str; 4] = ["total", "totals", "total:", "grand total"];
/// Only this much of a file is searched, since the search reads it again.
pub(super) const MAX_REPORT_BYTES: u64 = 4 << 20;
/// Allows for the rounding of a floating-point sum.
const RELATIVE_TOLERANCE: f64 = 1e-9;

pub(super) fn is_label(field: &[u8]) -> bool {
    LABELS.iter().any(|label| field.trim_ascii().eq_ignore_ascii_case(label.as_bytes()))
}

/// Returns the offset of the first labeled row, if it holds the sum of at least two numbers above it.
pub(super) fn find_total_row(
    source: &Source,
    name: &str,
    layout: &Layout,
) -> Result<Option<u64>, SourceError> {
    let mut data = Vec::new();
    let mut content = open_content(source, name, layout.start)?.take(MAX_REPORT_BYTES);
    match content.read_to_end(&mut data) {
        // A compressed file that is still being written ends after the row in question.
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(SourceError::io(name)(error)),
        _ => {}
    }

    let mut sums = vec![(0.0, 0); layout.width];
    let mut fields = Vec::new();
    let mut at = skip_line_breaks(&data, 0);
    while at < data.len() {
        let record = &data[at..];
        let frame = layout.syntax.split(record, &mut fields);
        let numbers =
            fields.iter().map(|field| parse_number(field.slice(record), source.notation.separators));
        let mut columns = numbers.zip(&mut sums).filter_map(|(number, sum)| Some((number?, sum)));

        if is_label(fields[0].slice(record)) {
            let is_total = columns.any(|(number, (sum, count))| {
                *count > 1 && (number - *sum).abs() < number.abs() * RELATIVE_TOLERANCE
            });
            return Ok(is_total.then_some(layout.start + at as u64));
        }

        for (number, (sum, count)) in columns {
            *sum += number;
            *count += 1;
        }
        at = skip_line_breaks(&data, at + frame.len);
    }
    Ok(None)
}

fn parse_number(field: &[u8], separators: Separators) -> Option<f64> {
    let text = str::from_utf8(field).ok()?.trim();
    let mut buffer = [0; MAX_NUMBER_BYTES];
    let plain = separators.normalize(text, &mut buffer).unwrap_or(text);
    plain.replace(',', ".").parse().ok().filter(|number| *number != 0.0)
}
