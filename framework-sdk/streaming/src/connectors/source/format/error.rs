//! Format errors: why a record or a file cannot be read, and which key of the job file resolves it.

use std::fmt::Display;

use tepui_std_ext::text::format_count;

use super::content::find_line;
use crate::connectors::source::SourceError;
use crate::connectors::source::decode::DecodeError;
use crate::language::job::Source;

/// Maximum number of characters of the input that an error quotes.
const MAX_EXCERPT_CHARS: usize = 200;
const UNNEST_HINT: &str = "to read an array in it, declare that as a `json` column, unnest it in the job's first step \
                           without `position` or `keep_empty`, and use the column for nothing else";
/// The key cannot tell files apart, and nearly any bytes are valid in an encoding of single bytes.
const ENCODING_HINT: &str = "if no input file is UTF-8, set `encoding`, such as \"windows-1252\" or \"utf-16le\"; \
                             otherwise keep such records as dead letters, and add them again in UTF-8";

/// An error in the syntax or structure of a file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FormatError {
    #[error("the record has {}; column `{column}` is missing", format_count(.found, "field"))]
    MissingField { found: usize, column: String },
    #[error(
        "the record has {}; column `{column}` is missing (if a whole file lacks the last columns, give \
         them `optional = true`)",
        format_count(.found, "field")
    )]
    MissingLastField { found: usize, column: String },
    #[error(
        "the record has {} instead of {expected}; a field that contains the delimiter must be quoted \
         (if rows only differ at their end, set `ragged_rows = true`)",
        format_count(.found, "field")
    )]
    FieldCount { found: usize, expected: usize },
    #[error(
        "a quoted field contains a stray quote; double it, or set `escape = '\\'` if quotes are written as \\\", \
         or `quote = ''` if fields are never quoted"
    )]
    StrayQuote,
    #[error(
        "a quote is not closed at the end of its field; close it, or set `escape = '\\'` if quotes are written as \
         \\\", or `quote = ''` if fields are never quoted"
    )]
    UnclosedQuote,
    #[error("the message has a stray or unclosed quote; a quote within a quoted field must be doubled")]
    MessageQuote,
    #[error("column `{column}` is not {encoding}; {ENCODING_HINT}")]
    ColumnEncoding { column: String, encoding: &'static str },
    #[error("the text is not {0}; {ENCODING_HINT}")]
    Encoding(&'static str),
    #[error("the content is {0}")]
    OtherContent(&'static str),
    #[error("the header has column `{column}` twice, as fields {first} and {second}; rename one of them")]
    DuplicateColumn { column: String, first: usize, second: usize },
    #[error(
        "{file} has no column `{column}`: line {line} is `{text}`; correct `columns`, or set `delimiter`, \
         `encoding`, `skip_lines` or `header = false`; if only some files have the column, give it `optional = true`"
    )]
    MissingColumn { file: String, column: String, line: u64, text: String },
    #[error(
        "it has none of the declared columns: line {line} is `{text}`; correct `columns`, or set `delimiter`, \
         `encoding`, `skip_lines` or `header = false`"
    )]
    NoKnownColumn { line: u64, text: String },
    #[error(
        "column `{column}`: `{text}` would become `{value}`; to keep it as it is, give the column `type = \"text\"` \
         and start the job again, or else remove `detect_drift`"
    )]
    LostSpelling { column: String, text: String, value: String },
    #[error(
        "the header is in line {}, but the lines above it look like records; if they are, move it to the top; \
         if every file begins with such lines, set `skip_lines = {lines}` to ignore them",
        .lines + 1
    )]
    RecordsAboveHeader { lines: u64 },
    #[error(
        "the header is repeated with its columns in another order; split the file at this line, or set \
         `repeated_headers = \"keep\"` if the line is a record"
    )]
    ReorderedHeader,
    #[error("the row is the header in another letter case; set `repeated_headers` to \"skip\" or \"keep\"")]
    SimilarHeader,
    #[error("the fields may be separated by {0:?} or by {1:?}; set `delimiter`")]
    AmbiguousDelimiter(char, char),
    #[error("no header or complete line is within the first {0} bytes")]
    HeadTooLong(usize),
    #[error("the row is the total of the rows above it; set `total_rows` to \"skip\" or \"keep\"")]
    TotalRow,
    #[error("the row is a total, and the rows above it include subtotals; remove both with a `filter`")]
    Subtotals,
    #[error(
        "the content is pretty-printed JSON, but JSON Lines has one object on each line; convert it with `jq -c .`, \
         or {UNNEST_HINT}"
    )]
    PrettyJson,
    #[error("the JSON object is too large for one record; {UNNEST_HINT}")]
    LargeJson,
    #[error(
        "the content is one large or pretty-printed JSON object, in which no array of objects was found; convert it \
         to one object on each line, with `jq -c .` if it is one record, or `jq -c '.[]'` if each member is one"
    )]
    NoRecords,
    #[error(
        "no array `{0}` begins in the first MiB of the JSON document; correct the file or the column's name"
    )]
    NoArray(String),
    #[error(
        "the JSON document has no member `{0}` before its array, which is read element by element; move the member \
         there, or remove the column"
    )]
    MemberAfterArray(String),
    #[error(
        "the JSON document is truncated, or a quote or bracket is not closed; replace it with a complete copy"
    )]
    TruncatedDocument,
    #[error(
        "the JSON document is invalid from here on, so its records cannot be told apart; correct the file"
    )]
    InvalidDocument,
    #[error("more text follows the end of the JSON document; move that text to a file of its own")]
    SecondDocument,
    #[error(
        "more than 1 MiB of the JSON document follows its array; remove the members that the job does not read"
    )]
    LongTrailer,
    #[error("the JSON document repeats the member of a column after its array; remove the second one")]
    RepeatedMember,
    #[error("the line is not one JSON object: {0}")]
    NotJsonLine(String),
    #[error(
        "the record has no member `{0}`; if it has another name, add that to the column's `aliases`; if records may \
         lack it, give the column `optional = true`"
    )]
    MissingMember(String),
    #[error("the line does not match `source.pattern`")]
    PatternMismatch,
    #[error(
        "column `{0}` needs a group `(?<{0}>...)` in `source.pattern`, or `optional = true`; the whole line is the \
         column `line`"
    )]
    MissingGroup(String),
}

impl FormatError {
    /// Returns the error for a line that is not a JSON object, quoting it from where the parser stopped.
    pub(super) fn from_json(error: &serde_json::Error, line: &[u8]) -> Self {
        let rest = String::from_utf8_lossy(line.get(error.column().saturating_sub(1)..).unwrap_or_default());
        // The parser sees one line, so its line number would mislead.
        Self::NotJsonLine(format!("{}: `{}`", error.to_string().replace("at line 1 ", "at "), excerpt(&rest)))
    }
}

impl From<FormatError> for Box<DecodeError> {
    fn from(error: FormatError) -> Self {
        Self::new(DecodeError::Format(error))
    }
}

/// Returns the error for the record at `offset`. Reads the file up to there to find the line.
pub(crate) fn bad_record(source: &Source, name: &str, offset: u64, detail: impl Display) -> SourceError {
    let file =
        find_line(source, name, offset).map_or_else(|| name.to_owned(), |line| format!("{line} of {name}"));
    SourceError::BadRecord { file, offset, detail: detail.to_string() }
}

/// Returns the start of `text`, without control characters.
pub(super) fn excerpt(text: &str) -> String {
    text.chars().take(MAX_EXCERPT_CHARS).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
