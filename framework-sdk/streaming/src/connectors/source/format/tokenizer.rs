//! CSV tokenizer: splits one record into fields without copying, and reports malformed quoting.
//!
//! The `csv` crate accepts any input, so it cannot report a stray or unclosed quote. Stored offsets were computed with
//! it, so records end exactly where it ends them: after the first CR or LF outside quotes. As there, a quote is special
//! only at the start of a field: `5" pipe` is ordinary text.

use std::borrow::Cow;

use super::byte_mask::{LANE_BYTES, MASK_BYTES, mark_bytes, mark_lane};
use super::error::FormatError;
use crate::connectors::source::decode::DecodeError;

pub(super) const BOM: &[u8] = b"\xef\xbb\xbf";

/// The special characters of a CSV dialect.
#[derive(Clone, Copy, Debug)]
pub(super) struct CsvSyntax {
    pub(super) delimiter: u8,
    pub(super) quote: Option<u8>,
    pub(super) escape: Option<u8>,
    /// Spaces may precede an opening quote.
    pub(super) is_padded: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Quoting {
    None,
    Plain,
    /// The field contains doubled or escaped quotes.
    Escaped,
}

/// The location of a field in its record, without the enclosing quotes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FieldSpan {
    pub(super) start: usize,
    pub(super) end: usize,
    pub(super) quoting: Quoting,
}

impl FieldSpan {
    pub(super) fn slice(self, record: &[u8]) -> &[u8] {
        &record[self.start..self.end]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuoteFault {
    /// Text follows a closing quote.
    Stray,
    /// The data ends within quotes.
    Unclosed,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordFrame {
    /// Length without the line break. If it is that of the data, the record is unterminated.
    pub(crate) len: usize,
    pub(crate) fault: Option<QuoteFault>,
}

impl CsvSyntax {
    pub(super) const STANDARD: Self =
        Self { delimiter: b',', quote: Some(b'"'), escape: None, is_padded: false };

    /// Splits the record at the start of `data` into `fields`, of which there is at least one.
    #[inline]
    pub(super) fn split(self, data: &[u8], fields: &mut Vec<FieldSpan>) -> RecordFrame {
        fields.clear();
        // Concatenated files have a byte order mark before each header.
        let mut start = data.len() - strip_bom(data).len();

        // Up to the first quote, each delimiter ends a field.
        let stops = [b'\n', b'\r', self.quote.unwrap_or(b'\n')];
        let mut at = start;
        while let Some(block) = data[at..].first_chunk() {
            let stop_mask = mark_bytes(block, stops);
            let before_stop = stop_mask.wrapping_sub(1) & !stop_mask;
            let mut delimiters = mark_bytes(block, [self.delimiter]) & before_stop;
            while delimiters != 0 {
                let end = at + delimiters.trailing_zeros() as usize;
                fields.push(FieldSpan { start, end, quoting: Quoting::None });
                start = end + 1;
                delimiters &= delimiters - 1;
            }

            if stop_mask != 0 {
                let end = at + stop_mask.trailing_zeros() as usize;
                if !matches!(data[end], b'\n' | b'\r') {
                    break;
                }
                fields.push(FieldSpan { start, end, quoting: Quoting::None });
                return RecordFrame { len: end, fault: None };
            }
            at += MASK_BYTES;
        }
        self.split_from(data, start, fields)
    }

    /// Appends the fields from the one at `start` on, one at a time.
    fn split_from(self, data: &[u8], mut start: usize, fields: &mut Vec<FieldSpan>) -> RecordFrame {
        let mut fault = None;
        loop {
            let first = if self.is_padded { self.skip_spaces(data, start) } else { start };
            let end = match self.quote {
                Some(quote) if first < data.len() && data[first] == quote => {
                    let Some(field) = self.read_quoted(data, first + 1, quote) else {
                        fields.push(FieldSpan { start, end: data.len(), quoting: Quoting::None });
                        return RecordFrame { len: data.len(), fault: Some(QuoteFault::Unclosed) };
                    };
                    let after = self.skip_spaces(data, field.end + 1);
                    let end = self.find_field_end(data, after);
                    if end == after {
                        fields.push(field);
                    } else {
                        fault = Some(QuoteFault::Stray);
                        fields.push(FieldSpan { start, end, quoting: Quoting::None });
                    }
                    end
                }
                _ => {
                    let end = self.find_field_end(data, first);
                    fields.push(FieldSpan { start, end, quoting: Quoting::None });
                    end
                }
            };

            if end == data.len() || data[end] != self.delimiter {
                return RecordFrame { len: end, fault };
            }
            start = end + 1;
        }
    }

    fn skip_spaces(self, data: &[u8], mut at: usize) -> usize {
        while at < data.len() && data[at] == b' ' && self.delimiter != b' ' {
            at += 1;
        }
        at
    }

    #[inline(always)]
    fn find_field_end(self, data: &[u8], mut at: usize) -> usize {
        while let Some(lane) = data[at..].first_chunk() {
            let found = mark_lane(lane, [self.delimiter, b'\r', b'\n']);
            if found != 0 {
                return at + found.trailing_zeros() as usize;
            }
            at += LANE_BYTES;
        }

        while at < data.len() && data[at] != self.delimiter && !matches!(data[at], b'\r' | b'\n') {
            at += 1;
        }
        at
    }

    fn read_quoted(self, data: &[u8], start: usize, quote: u8) -> Option<FieldSpan> {
        let mut end = start;
        let mut quoting = Quoting::Plain;
        loop {
            end += memchr::memchr2(quote, self.escape.unwrap_or(quote), data.get(end..)?)?;
            if data[end] == quote && data.get(end + 1) != Some(&quote) {
                return Some(FieldSpan { start, end, quoting });
            }
            end += 2;
            quoting = Quoting::Escaped;
        }
    }

    /// Replaces `output` by the text of an escaped field. The escape character is literal before ordinary characters.
    pub(super) fn unescape(self, field: &str, output: &mut String) {
        output.clear();
        let is_special =
            |c: &char| [self.quote, self.escape].into_iter().flatten().any(|byte| char::from(byte) == *c);
        let mut chars = field.chars().peekable();
        while let Some(c) = chars.next() {
            output.push(if is_special(&c) { chars.next_if(is_special).unwrap_or(c) } else { c });
        }
    }

    /// Returns the text of a field, replacing invalid UTF-8.
    pub(super) fn read_text(self, record: &[u8], field: FieldSpan) -> String {
        let text = String::from_utf8_lossy(field.slice(record));
        if field.quoting != Quoting::Escaped {
            return text.into_owned();
        }
        let mut output = String::new();
        self.unescape(&text, &mut output);
        output
    }
}

pub(super) fn strip_bom(data: &[u8]) -> &[u8] {
    data.strip_prefix(BOM).unwrap_or(data)
}

/// Returns the first offset from `at` on that is not a line break. Empty lines are not records.
pub(crate) fn skip_line_breaks(data: &[u8], mut at: usize) -> usize {
    while at < data.len() && matches!(data[at], b'\r' | b'\n') {
        at += 1;
    }
    at
}

pub(crate) fn csv_message_fields(
    text: &[u8],
    expected: usize,
) -> Result<Vec<Option<Cow<'static, str>>>, Box<DecodeError>> {
    let text = &text[skip_line_breaks(text, 0)..];
    let mut fields = Vec::with_capacity(expected);
    let frame = CsvSyntax::STANDARD.split(text, &mut fields);

    if frame.fault.is_some() {
        return Err(FormatError::MessageQuote.into());
    }
    if skip_line_breaks(text, frame.len) < text.len() {
        return Err(DecodeError::MultipleLines.into());
    }
    let found = if text.is_empty() { 0 } else { fields.len() };
    if found != expected {
        return Err(DecodeError::FieldCount { found, expected }.into());
    }

    str::from_utf8(text).map_err(|_| DecodeError::MessageNotUtf8)?;
    Ok(fields.iter().map(|field| Some(Cow::Owned(CsvSyntax::STANDARD.read_text(text, *field)))).collect())
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn splitting_by_masks_agrees_with_splitting_field_by_field() {
        let mut rng = SmallRng::seed_from_u64(1);
        for _ in 0..2000 {
            let syntax = CsvSyntax {
                delimiter: b", \t"[rng.random_range(0..3)],
                quote: rng.random_bool(0.8).then_some(b'"'),
                escape: rng.random_bool(0.2).then_some(b'\\'),
                is_padded: rng.random(),
            };
            let alphabet: &[u8] = b"a, \t\"\"\\\r\n";
            let rarity = rng.random_range(1..40);
            let mut pick = || {
                let choices = if rng.random_ratio(1, rarity) { alphabet.len() } else { 4 };
                alphabet[rng.random_range(0..choices)]
            };
            let data: Vec<u8> = (0..200).map(|_| pick()).collect();

            let mut fields = Vec::new();
            let mut expected = Vec::new();
            let frames = [syntax.split(&data, &mut fields), syntax.split_from(&data, 0, &mut expected)];
            assert_eq!(format!("{:?} {fields:?}", frames[0]), format!("{:?} {expected:?}", frames[1]));
        }
    }
}
