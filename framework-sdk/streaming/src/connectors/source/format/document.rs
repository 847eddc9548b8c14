//! JSON documents: files that are one JSON value, and whose records are the elements of an array in it.
//!
//! ```text
//! {"account": 7, "Records": [{…}   ,{…}   ,{…}   ]}
//! header                    record record record trailer
//! ```
//!
//! A record begins with its separator, so the byte at any committed offset shows whether the array has ended. The
//! trailer is checked, but never read, so a truncated document cannot pass for a complete one.
//!
//! If the array is in an object, each element is decoded as that object with no other element. A job that only unnests
//! the array so gets the rows that the whole object would give.

use std::borrow::Cow;

use serde::de::IgnoredAny;

use super::error::FormatError;
use super::json::{JsonDecoder, MAX_DEPTH};
use super::json_syntax::{skip_space, skip_token, skip_value};
use super::layout::{ColumnOrigin, Layout, Remainder};
use super::non_finite::mask_non_finite;
use crate::connectors::source::files::open_file::MAX_RECORD_BYTES;
use crate::language::job::Source;

/// The limit of a record also bounds the header and the trailer.
const MAX_PART_BYTES: usize = MAX_RECORD_BYTES as usize;

/// Why a file is not JSON Lines.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DocumentKind {
    Array,
    PrettyObject,
    /// An object whose first line is too long for a record.
    LargeObject,
}

impl DocumentKind {
    /// Recognizes a document by its start. `has_array` says that the job could read an array in an object.
    pub(super) fn detect(head: &[u8], has_array: bool) -> Option<Self> {
        let text = head.trim_ascii_start();
        if let Some(rest) = text.strip_prefix(b"[") {
            let next = rest.iter().find(|byte| !matches!(byte, b' ' | b'\t'));
            let is_array = matches!(next, Some(b'{' | b'\r' | b'\n')) || rest.trim_ascii() == b"]";
            return is_array.then_some(Self::Array);
        }

        let rest = text.strip_prefix(b"{")?;
        let Some(end) = memchr::memchr2(b'\r', b'\n', &rest[..rest.len().min(MAX_PART_BYTES - 1)]) else {
            return (text.len() > MAX_PART_BYTES).then_some(Self::LargeObject);
        };

        // Any other incomplete line is more likely one bad record.
        let line = rest[..end].trim_ascii();
        let continues = has_array && matches!(line, [.., b'{' | b'['] | [.., b'}', b',']);
        (line.is_empty() || continues).then_some(Self::PrettyObject)
    }
}

/// What comes after a record, or after the header.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DocumentPart {
    /// A record of this length.
    Record(usize),
    Trailer,
    /// More bytes are needed.
    Incomplete,
}

/// The text around the elements of a document.
#[derive(Clone, Debug)]
pub(crate) struct JsonDocument {
    /// Ends with the array's bracket. Members that no column reads are null.
    opening: Vec<u8>,
    /// Closes what `opening` has opened.
    closing: Vec<u8>,
}

/// Completes the layout of a document that follows `layout.start`. Returns `None` if `head` ends before its array.
pub(super) fn complete_layout(
    mut layout: Layout,
    kind: DocumentKind,
    source: &Source,
    head: &[u8],
    remainder: Remainder,
) -> Result<Option<Layout>, FormatError> {
    let text = head[layout.start as usize..].trim_ascii_start();
    layout.start = (head.len() - text.len()) as u64;

    let column = match (kind, &source.members.unnested) {
        (DocumentKind::Array, _) => {
            layout.document = Some(JsonDocument { opening: b"[".to_vec(), closing: b"]".to_vec() });
            return Ok(Some(layout));
        }
        (DocumentKind::PrettyObject, None) => return Err(FormatError::PrettyJson),
        (DocumentKind::LargeObject, None) => return Err(FormatError::LargeJson),
        (_, Some(column)) => column,
    };

    let Some((start, document)) = find_array(source, column, &text[..text.len().min(MAX_PART_BYTES)]) else {
        let is_certain =
            remainder == Remainder::Nothing || text.len() > MAX_PART_BYTES || skip_value(text, 0).is_some();
        return if is_certain { Err(FormatError::NoArray(column.clone())) } else { Ok(None) };
    };

    // A member after the array would be found only when its rows are written.
    let empty = document.wrap(b"");
    let members = build_decoder(source).members(&empty).unwrap_or_default();
    for ((column, origin), member) in source.columns.iter().zip(&layout.origins).zip(members) {
        if member.is_none() && !matches!(origin, ColumnOrigin::Partition(_)) {
            return Err(FormatError::MemberAfterArray(column.name.clone()));
        }
    }

    layout.start += start as u64;
    layout.document = Some(document);
    Ok(Some(layout))
}

/// Returns the offset of the array `column` in an object, and the text around its elements.
fn find_array(source: &Source, column: &str, text: &[u8]) -> Option<(usize, JsonDocument)> {
    let aliases = source.members.aliases.values().flatten();
    let names: Vec<&String> = source.columns.iter().map(|column| &column.name).chain(aliases).collect();

    let mut document = JsonDocument { opening: b"{".to_vec(), closing: b"]}".to_vec() };
    let mut parent = String::new();
    let mut at = skip_space(text, 1);
    loop {
        let name_end = skip_value(text, at)?;
        let path = format!("{parent}{}", serde_json::from_slice::<String>(&text[at..name_end]).ok()?);
        let start = skip_token(text, name_end, b':')?;
        document.opening.extend(&text[at..start]);

        let prefix = format!("{path}.");
        let is_column = names.contains(&&path);
        match text.get(start)? {
            b'[' if path == column => {
                document.opening.push(b'[');
                return Some((start, document));
            }
            b'{' if column.starts_with(&prefix) && !is_column && document.closing.len() < MAX_DEPTH => {
                document.opening.push(b'{');
                document.closing.push(b'}');
                parent = prefix;
                at = skip_space(text, start + 1);
            }
            _ => {
                let end = skip_value(text, start)?;
                let is_read = is_column || names.iter().any(|name| name.starts_with(&prefix));
                document.opening.extend(if is_read { &text[start..end] } else { b"null".as_slice() });
                document.opening.push(b',');
                at = skip_token(text, end, b',')?;
            }
        }
    }
}

/// Returns the length and the path of the longest array of objects in the object at `at`. `text` may end within it.
pub(super) fn find_records(text: &[u8], mut at: usize, levels: usize) -> Option<(usize, String)> {
    let mut longest = None;
    while let Some(name_start) = skip_token(text, at, b'{').or_else(|| skip_token(text, at, b','))
        && let Some(name_end) = skip_value(text, name_start)
        && let Ok(name) = serde_json::from_slice::<String>(&text[name_start..name_end])
        && let Some(start) = skip_token(text, name_end, b':')
    {
        at = skip_value(text, start).unwrap_or(text.len());
        let found = match text.get(start) {
            Some(b'[') => skip_token(text, start + 1, b'{').map(|_| (at - start, name)),
            Some(b'{') if levels > 0 => {
                find_records(text, start, levels - 1).map(|(length, path)| (length, format!("{name}.{path}")))
            }
            _ => None,
        };
        longest = longest.max(found);
    }
    longest
}

fn build_decoder(source: &Source) -> JsonDecoder {
    JsonDecoder::new(source.columns.iter().map(|column| &*column.name)).with_aliases(&source.members.aliases)
}

impl JsonDocument {
    /// Returns the object that stands for an element.
    pub(super) fn wrap<'e>(&self, element: &'e [u8]) -> Cow<'e, [u8]> {
        if self.opening == b"[" {
            return Cow::Borrowed(element);
        }
        Cow::Owned([&self.opening[..], element, &self.closing[..]].concat())
    }

    /// Classifies the start of `data`, which follows a record or the header.
    ///
    /// # Errors
    /// If the JSON is invalid. That is no bad record, because the elements after it cannot be told apart.
    pub(crate) fn frame(
        &self,
        source: &Source,
        data: &[u8],
        remainder: Remainder,
    ) -> Result<DocumentPart, FormatError> {
        let start = find_element_start(data);
        let part = match (data.first(), data.get(start)) {
            (Some(b']'), _) => self.check_trailer(source, data, remainder)?,
            (Some(b'['), Some(b']')) => self.check_trailer(source, &data[start..], remainder)?,
            _ => match find_record_end(data) {
                Some(end) => {
                    check_element(data[start..end].trim_ascii_end())?;
                    DocumentPart::Record(end)
                }
                None => DocumentPart::Incomplete,
            },
        };

        if part == DocumentPart::Incomplete && remainder == Remainder::Nothing {
            return Err(FormatError::TruncatedDocument);
        }
        Ok(part)
    }

    fn check_trailer(
        &self,
        source: &Source,
        trailer: &[u8],
        remainder: Remainder,
    ) -> Result<DocumentPart, FormatError> {
        let text = [&self.opening[..], &trailer[..trailer.len().min(MAX_PART_BYTES)]].concat();
        let masked = mask_non_finite(&text);
        let mut values = serde_json::Deserializer::from_slice(masked.as_deref().unwrap_or(&text))
            .into_iter::<IgnoredAny>();
        match values.next() {
            Some(Ok(_)) if !text[values.byte_offset()..].trim_ascii().is_empty() => {
                return Err(FormatError::SecondDocument);
            }
            _ if trailer.len() > MAX_PART_BYTES => return Err(FormatError::LongTrailer),
            Some(Ok(_)) if remainder != Remainder::Unread => {}
            Some(Err(error)) if remainder == Remainder::Nothing && !error.is_eof() => {
                return Err(FormatError::InvalidDocument);
            }
            _ => return Ok(DocumentPart::Incomplete),
        }

        let decoder = build_decoder(source);
        let empty = self.wrap(b"");
        if decoder.members(&text).ok() != decoder.members(&empty).ok() {
            return Err(FormatError::RepeatedMember);
        }
        Ok(DocumentPart::Trailer)
    }
}

fn check_element(element: &[u8]) -> Result<(), FormatError> {
    if skip_value(element, 0) == Some(element.len()) {
        return Ok(());
    }

    let masked = mask_non_finite(element);
    let parsed = serde_json::from_slice::<IgnoredAny>(masked.as_deref().unwrap_or(element));
    parsed.map(drop).map_err(|_| FormatError::InvalidDocument)
}

/// Returns the offset of the element in the record at the start of `data`.
pub(crate) fn find_element_start(data: &[u8]) -> usize {
    skip_space(data, 1).min(data.len())
}

/// Returns the offset of the comma or bracket after the record at the start of `data`.
pub(super) fn find_record_end(data: &[u8]) -> Option<usize> {
    let mut depth = 0_usize;
    let mut at = 1;
    loop {
        match data.get(at)? {
            b'"' => at = find_closing_quote(data, at + 1)?,
            b'{' | b'[' => depth += 1,
            b',' | b']' if depth == 0 => return Some(at),
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }
        at += 1;
    }
}

fn find_closing_quote(data: &[u8], mut at: usize) -> Option<usize> {
    loop {
        at += memchr::memchr2(b'"', b'\\', data.get(at..)?)?;
        if data[at] == b'"' {
            return Some(at);
        }
        at += 2;
    }
}
