//! Total rows: a spreadsheet's totals and subtotals, which would multiply every sum if they were read as records.
//!
//! `Total` may also be a name, so the label is not enough: a number in the row must be the sum of those above it.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read};

use super::content::open_content;
use super::layout::Layout;
use super::tokenizer::skip_line_breaks;
use crate::connectors::source::SourceError;
use crate::language::job::Source;
use crate::language::value::number::{MAX_NUMBER_BYTES, Separators};

pub(super) const LABELS: [&str; 8] =
    ["total", "totals", "total:", "grand total", "subtotal", "subtotal:", "sub-total", "sub total"];
/// Only this much of a file is searched, since the search reads it again.
pub(super) const MAX_REPORT_BYTES: u64 = 4 << 20;
/// Allows for the rounding of a floating-point sum.
const RELATIVE_TOLERANCE: f64 = 1e-9;

pub(super) fn is_label(field: &[u8]) -> bool {
    LABELS.iter().any(|label| field.trim_ascii().eq_ignore_ascii_case(label.as_bytes()))
}

pub(super) fn is_subtotal_label(label: &[u8]) -> bool {
    label.trim_ascii().get(..3).is_some_and(|start| start.eq_ignore_ascii_case(b"sub"))
}

/// What a labeled row sums.
#[derive(Clone, Copy)]
pub(super) enum TotalKind {
    /// The records above it: all, or those since the last total.
    Records,
    /// Half of the rows above it, which therefore include subtotals with other labels, such as `North Total`.
    UnknownSubtotals,
}

/// The total rows of a file, by offset.
pub(super) type TotalRows = BTreeMap<u64, TotalKind>;

/// The sums of the records in one column.
#[derive(Clone, Default)]
struct ColumnSums {
    all: f64,
    since_total: f64,
    count: u64,
}

impl ColumnSums {
    fn classify(&self, number: f64, min_count: u64, has_other_labels: bool) -> Option<TotalKind> {
        let equals =
            |sum: f64| self.count >= min_count && (number - sum).abs() < number.abs() * RELATIVE_TOLERANCE;
        if equals(self.all) || equals(self.since_total) {
            Some(TotalKind::Records)
        } else if has_other_labels && equals(self.all / 2.0) {
            Some(TotalKind::UnknownSubtotals)
        } else {
            None
        }
    }
}

/// Returns the labeled rows that hold a sum of the numbers above them. A total needs two of them.
pub(super) fn find_total_rows(
    source: &Source,
    name: &str,
    layout: &Layout,
) -> Result<TotalRows, SourceError> {
    let mut data = Vec::new();
    let mut content = open_content(source, name, layout.start)?.take(MAX_REPORT_BYTES);
    match content.read_to_end(&mut data) {
        // A compressed file that is still being written ends after the row in question.
        Err(error) if error.kind() != ErrorKind::UnexpectedEof => return Err(SourceError::io(name)(error)),
        _ => {}
    }

    let mut totals = TotalRows::new();
    let mut has_other_labels = false;
    let mut sums = vec![ColumnSums::default(); layout.width];
    let mut fields = Vec::new();
    let mut at = skip_line_breaks(&data, 0);
    while at < data.len() {
        let record = &data[at..];
        let frame = layout.syntax.split(record, &mut fields);
        let numbers =
            fields.iter().map(|field| parse_number(field.slice(record), source.notation.separators));
        let mut columns = numbers.zip(&mut sums).filter_map(|(number, sum)| Some((number?, sum)));

        let label = fields[0].slice(record);
        if is_label(label) {
            let min_count = if is_subtotal_label(label) { 1 } else { 2 };
            let kind = columns.find_map(|(number, sums)| sums.classify(number, min_count, has_other_labels));
            match kind {
                Some(kind) => {
                    totals.insert(layout.start + at as u64, kind);
                }
                // `Total` is a name in this file, and any later match would be a coincidence.
                None if totals.is_empty() && sums.iter().any(|sums| sums.count > 1) => break,
                None => {}
            }
            for sums in &mut sums {
                sums.since_total = 0.0;
            }
        } else {
            has_other_labels |= label.windows("total".len()).any(|word| word.eq_ignore_ascii_case(b"total"));
            for (number, sums) in columns {
                sums.all += number;
                sums.since_total += number;
                sums.count += 1;
            }
        }
        at = skip_line_breaks(&data, at + frame.len);
    }
    Ok(totals)
}

fn parse_number(field: &[u8], separators: Separators) -> Option<f64> {
    let text = str::from_utf8(field).ok()?.trim();
    let mut buffer = [0; MAX_NUMBER_BYTES];
    let plain = separators.normalize(text, &mut buffer).unwrap_or(text);
    plain.replace(',', ".").parse().ok().filter(|number| *number != 0.0)
}
