//! Header detection for CSV and TSV. The header is the first line that names all required columns, under any of the
//! usual delimiters. Nothing after it is considered, so the result does not change when the file grows.

use std::ops::RangeInclusive;

use super::error::{FormatError, excerpt};
use super::layout::{ColumnOrigin, HeadLine, HeadLines, Layout, Remainder};
use super::tokenizer::{CsvSyntax, QuoteFault};
use crate::language::value::Column;

const DELIMITERS: [u8; 4] = [b',', b';', b'\t', b'|'];
/// Maximum number of non-empty lines above the header, beyond `skip_lines`.
const MAX_TITLE_LINES: usize = 100;
/// Maximum size of a header that has line breaks within its names.
const MAX_MULTILINE_HEADER_BYTES: usize = 64 << 10;

/// A record read as a header under one delimiter.
pub(super) struct HeaderCandidate {
    pub(super) syntax: CsvSyntax,
    pub(super) names: Vec<String>,
    fault: Option<QuoteFault>,
    /// Size in the file, without the line break.
    len: usize,
}

impl HeaderCandidate {
    pub(super) fn parse(layout: &Layout, record: &[u8], delimiter: u8) -> Self {
        let text = layout.decode_lossy(record);
        let mut fields = Vec::new();
        let text = text.as_bytes();
        let mut syntax = CsvSyntax { delimiter, ..layout.syntax };
        let lenient = CsvSyntax { is_padded: layout.dialect.trim != Some(false), ..syntax };
        let fault = lenient.split(text, &mut fields).fault;

        let is_space_next = |end: usize| {
            memchr::memchr(delimiter, &text[end..])
                .is_some_and(|index| text.get(end + index + 1) == Some(&b' '))
        };
        let inner = &fields[..fields.len() - 1];
        syntax.is_padded |=
            lenient.is_padded && !inner.is_empty() && inner.iter().all(|field| is_space_next(field.end));

        let names = fields.iter().map(|field| syntax.read_text(text, *field).trim().to_owned()).collect();
        Self { syntax, names, fault, len: record.len() }
    }

    pub(super) fn count_filled(&self) -> usize {
        self.names.iter().filter(|name| !name.is_empty()).count()
    }

    /// Returns the fields named like `column`: exactly if there are any, else ignoring case and word separators.
    fn find(&self, column: &Column, columns: &[Column]) -> Vec<usize> {
        let select = |matches: &dyn Fn(&str) -> bool| -> Vec<usize> {
            (0..self.names.len()).filter(|index| matches(&self.names[*index])).collect()
        };
        let exact = select(&|name| name == column.name.trim());
        if !exact.is_empty() {
            return exact;
        }

        let is_declared = |name: &str| columns.iter().any(|other| other.name == name);
        select(&|name| !name.is_empty() && fold(name).eq(fold(&column.name)) && !is_declared(name))
    }

    /// Returns the required columns that neither this header nor the path provides. If none is required, a header must
    /// have an optional one, or any title would do.
    fn find_missing<'c>(&self, layout: &Layout, columns: &'c [Column]) -> impl Iterator<Item = &'c Column> {
        let lacks_all =
            !layout.origins.contains(&ColumnOrigin::Line) && self.count_optional(layout, columns) == 0;
        let wanted = if lacks_all { ColumnOrigin::Absent } else { ColumnOrigin::Line };
        let required = columns.iter().zip(&layout.origins).filter(move |(_, origin)| **origin == wanted);
        required.map(|(column, _)| column).filter(move |column| self.find(column, columns).is_empty())
    }

    fn count_optional(&self, layout: &Layout, columns: &[Column]) -> usize {
        let optional =
            columns.iter().zip(&layout.origins).filter(|(_, origin)| **origin == ColumnOrigin::Absent);
        optional.filter(|(column, _)| !self.find(column, columns).is_empty()).count()
    }
}

/// Maps `Unit Price`, `unit_price` and `unitPrice` to the same characters, but keeps `_id` apart from `id`.
pub(crate) fn fold(name: &str) -> impl Iterator<Item = char> {
    let is_separator = |c: char| c.is_whitespace() || matches!(c, '_' | '-');
    let kept = name.char_indices().filter(move |(index, c)| *index == 0 || !is_separator(*c));
    kept.flat_map(|(_, c)| c.to_lowercase())
}

/// Returns the delimiters to try, the format's own first.
pub(super) fn list_delimiters(layout: &Layout) -> Vec<u8> {
    let own = layout.syntax.delimiter;
    let others = DELIMITERS.into_iter().filter(|other| *other != own && layout.dialect.delimiter.is_none());
    std::iter::once(own).chain(others).collect()
}

/// Returns the delimiter that a line such as `sep=;` declares to Excel.
pub(super) fn parse_delimiter_hint(line: &[u8]) -> Option<u8> {
    let line = line.strip_prefix(b"\"").and_then(|line| line.strip_suffix(b"\"")).unwrap_or(line);
    let (delimiter, key) = line.split_last()?;
    (key.eq_ignore_ascii_case(b"sep=") && delimiter.is_ascii()).then_some(*delimiter)
}

/// Completes `layout` from the first lines of its file. Returns `None` if they do not hold the header yet.
pub(super) fn detect(
    mut layout: Layout,
    columns: &[Column],
    file: &str,
    lines: HeadLines<'_>,
) -> Result<Option<Layout>, FormatError> {
    let head = lines.head;
    let remainder = lines.remainder;
    let mut delimiters = list_delimiters(&layout);
    let mut titles = Vec::new();
    for line in lines {
        if line.text.iter().all(|byte| byte.is_ascii_whitespace() || delimiters.contains(byte)) {
            continue;
        }
        if titles.is_empty()
            && let Some(hint) = parse_delimiter_hint(line.text)
        {
            delimiters = vec![layout.dialect.delimiter.unwrap_or(hint)];
            continue;
        }

        let is_match = |candidate: &HeaderCandidate| {
            let fits = if layout.dialect.has_header {
                candidate.find_missing(&layout, columns).next().is_none()
            } else {
                positional_widths(&layout).contains(&candidate.names.len())
            };
            fits && candidate.fault != Some(QuoteFault::Unclosed)
        };
        let mut candidates: Vec<_> =
            delimiters.iter().map(|d| HeaderCandidate::parse(&layout, line.text, *d)).collect();
        if !candidates.iter().any(is_match) {
            for candidate in candidates.iter_mut().filter(|c| c.fault == Some(QuoteFault::Unclosed)) {
                if !extend(candidate, &layout, &head[line.offset..], remainder) {
                    return Ok(None);
                }
                if is_match(candidate) {
                    break;
                }
            }
        }

        // Of equally wide candidates, the first wins.
        let widest = candidates.iter().rev().max_by_key(|c| c.names.len());
        let (syntax, width) = widest.map_or((layout.syntax, 1), |c| (c.syntax, c.names.len()));
        candidates.retain(is_match);
        if !layout.dialect.has_header {
            layout.syntax = syntax;
            layout.start = line.offset as u64;
            return bind_by_position(layout, &candidates, width).map(Some);
        }
        if let Some(header) = candidates.into_iter().rev().max_by_key(|c| c.count_optional(&layout, columns))
        {
            check_titles(&layout, &titles, &header, line.number)?;
            layout.start = head.len().min(line.offset + header.len + 1) as u64;
            return bind_by_name(layout, header, columns).map(Some);
        }

        titles.push(line);
        if titles.len() > MAX_TITLE_LINES {
            break;
        }
    }

    let is_hopeless = match remainder {
        _ if titles.len() > MAX_TITLE_LINES => true,
        Remainder::Unread => false,
        Remainder::Unwritten => has_table(&layout, &titles, &delimiters),
        Remainder::Nothing => true,
    };
    if is_hopeless && let Some(error) = explain_missing(&layout, columns, file, &titles, &delimiters) {
        return Err(error);
    }
    Ok(None)
}

fn is_positional(origin: &ColumnOrigin) -> bool {
    matches!(origin, ColumnOrigin::Line | ColumnOrigin::Absent)
}

/// Returns how many fields a file without a header may have. It can lack only the last columns.
fn positional_widths(layout: &Layout) -> RangeInclusive<usize> {
    let origins = || layout.origins.iter().filter(|origin| is_positional(origin));
    let all = origins().count();
    all - origins().rev().take_while(|origin| **origin == ColumnOrigin::Absent).count()..=all
}

/// Extends a candidate whose line ends within quotes to its whole record. Returns `false` if that needs more data.
fn extend(candidate: &mut HeaderCandidate, layout: &Layout, rest: &[u8], remainder: Remainder) -> bool {
    let window = &rest[..rest.len().min(MAX_MULTILINE_HEADER_BYTES)];
    let frame = candidate.syntax.split(window, &mut Vec::new());
    if frame.len == MAX_MULTILINE_HEADER_BYTES {
        return true;
    }

    if frame.fault.is_none() {
        *candidate = HeaderCandidate::parse(layout, &window[..frame.len], candidate.syntax.delimiter);
    }
    frame.len < window.len() || remainder == Remainder::Nothing
}

/// `widest` is the greatest number of fields that the first line has under any delimiter.
fn bind_by_position(
    mut layout: Layout,
    matches: &[HeaderCandidate],
    widest: usize,
) -> Result<Layout, FormatError> {
    // A line that is too wide for the columns must not pass for one field under another delimiter.
    let widths = positional_widths(&layout);
    let found = matches.iter().map(|candidate| candidate.names.len()).max();
    layout.width = found.filter(|width| *width > 1 || widest == 1).unwrap_or(*widths.end());

    let fitting = matches.iter().filter(|candidate| candidate.names.len() == layout.width);
    let mut well_formed = fitting.filter(|candidate| candidate.fault.is_none()).map(|c| c.syntax);
    match (well_formed.next(), well_formed.next()) {
        // One field fits any delimiter that the line lacks, which is no evidence for that delimiter.
        _ if layout.width == 1 => {}
        (Some(first), Some(second)) => {
            return Err(FormatError::AmbiguousDelimiter(first.delimiter.into(), second.delimiter.into()));
        }
        (first, _) => layout.syntax = first.unwrap_or(layout.syntax),
    }

    // Unlike in a header, a space in a record may be data.
    layout.syntax.is_padded = layout.dialect.trim == Some(true);
    let origins = layout.origins.iter_mut().filter(|origin| is_positional(origin));
    for (index, origin) in origins.take(layout.width).enumerate() {
        *origin = ColumnOrigin::Field(index);
    }
    Ok(layout)
}

fn bind_by_name(
    mut layout: Layout,
    header: HeaderCandidate,
    columns: &[Column],
) -> Result<Layout, FormatError> {
    for (column, origin) in columns.iter().zip(&mut layout.origins) {
        match header.find(column, columns)[..] {
            [] => {}
            [index] => *origin = ColumnOrigin::Field(index),
            [first, second, ..] => {
                let column = column.name.clone();
                return Err(FormatError::DuplicateColumn { column, first: first + 1, second: second + 1 });
            }
        }
    }
    Ok(Layout { syntax: header.syntax, width: header.names.len(), header: header.names, ..layout })
}

pub(super) fn is_comment(line: &[u8]) -> bool {
    line.starts_with(b"# ") || line.starts_with(b"##")
}

/// Rejects lines above the header that have the shape of records, as in a file that was sorted with its header.
fn check_titles(
    layout: &Layout,
    titles: &[HeadLine<'_>],
    header: &HeaderCandidate,
    header_line: u64,
) -> Result<(), FormatError> {
    let is_like_record = |line: &&HeadLine<'_>| {
        let row = HeaderCandidate::parse(layout, line.text, header.syntax.delimiter);
        !is_comment(line.text)
            && row.names.len() >= header.names.len()
            && 2 * row.count_filled() > header.count_filled()
    };

    // A title may contain the delimiter, but then an empty line must set it apart.
    let is_set_apart = titles.last().is_some_and(|last| last.number + 1 < header_line);
    let tolerated = if is_set_apart { 1 } else { 0 };
    if titles.iter().filter(is_like_record).count() > tolerated {
        return Err(FormatError::RecordsAboveHeader { lines: header_line - 1 });
    }
    Ok(())
}

/// Returns whether a table has begun, so that it is pointless to wait for a header.
fn has_table(layout: &Layout, lines: &[HeadLine<'_>], delimiters: &[u8]) -> bool {
    delimiters.iter().any(|delimiter| {
        let rows = lines.iter().filter(|line| !is_comment(line.text));
        rows.filter(|line| HeaderCandidate::parse(layout, line.text, *delimiter).count_filled() > 1).count()
            > 1
    })
}

/// Returns the error for the line that comes closest to being the header, or `None` if there are no lines.
fn explain_missing(
    layout: &Layout,
    columns: &[Column],
    file: &str,
    lines: &[HeadLine<'_>],
    delimiters: &[u8],
) -> Option<FormatError> {
    let attempts = lines.iter().flat_map(|line| {
        delimiters.iter().map(move |delimiter| (line, HeaderCandidate::parse(layout, line.text, *delimiter)))
    });
    let (line, closest) =
        attempts.min_by_key(|(_, candidate)| candidate.find_missing(layout, columns).count())?;
    let missing = closest.find_missing(layout, columns).next();
    let Some(column) = missing else { return Some(FormatError::UnclosedQuote) };

    let text = excerpt(&layout.decode_lossy(line.text));
    let line = line.number;
    if !layout.origins.contains(&ColumnOrigin::Line) {
        return Some(FormatError::NoKnownColumn { line, text });
    }
    Some(FormatError::MissingColumn { file: file.to_owned(), column: column.name.clone(), line, text })
}
