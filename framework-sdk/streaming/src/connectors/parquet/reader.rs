//! Parquet reader: streams the declared columns of a file, as JSON lines or column by column. It holds about one page
//! and one dictionary of each column in memory.

use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};

use parquet::basic::Compression;
use parquet::errors::ParquetError;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData, ParquetMetaDataReader};

use super::arrow::list_durations;
use super::cursor::{ColumnCursor, ScalarSink, open_cursor};
use super::fields::{Fields, member_prefix};
use super::nested::Node;
use super::pages::PageSource;
use super::{corrupt, invalid_data};
use crate::language::job::Rules;
use crate::language::value::{Column, Type};
use crate::storage::InputFile;

const MAGIC: &[u8; 4] = b"PAR1";
const ENCRYPTED_MAGIC: &[u8; 4] = b"PARE";
const MAX_FOOTER_BYTES: u32 = 64 << 20;
/// Rows are rendered until there are this many bytes.
const RENDER_BYTES: usize = 32 * 1024;

/// Returns the rows of a file as JSON lines: objects with one member for each of `columns`.
///
/// # Errors
/// `UnexpectedEof` if the file is incomplete. `InvalidData` if it is corrupt or lacks a column.
pub(crate) fn open_rows(file: InputFile, columns: &[Column]) -> io::Result<RowReader> {
    open_rows_under(file, columns, Rules::default())
}

/// Like [`open_rows`], for a job whose stored offsets count the rendering of `rules`.
pub(crate) fn open_rows_under(
    mut file: InputFile,
    columns: &[Column],
    rules: Rules,
) -> io::Result<RowReader> {
    let metadata = read_footer(&mut file)?;
    let fields = Fields::new(metadata.file_metadata(), rules);

    let mut leaves = Vec::new();
    let mut members = Vec::new();
    for column in columns {
        let prefix = member_prefix(&column.name, members.is_empty());
        members.push(Member {
            name: column.name.clone(),
            prefix,
            node: fields.find(&column.name, &mut leaves)?,
        });
    }

    Ok(RowReader {
        file: PageSource::new(file),
        metadata,
        members,
        leaves,
        next_group: 0,
        next_row: 0,
        rows_left: 0,
        cursors: Vec::new(),
        rendered: Vec::new(),
        consumed: 0,
        failure: None,
    })
}

/// Returns the name and type of each column of a file, with the fields of a struct under their dotted names. The type
/// is `None` if no column type corresponds to it.
///
/// # Errors
/// As for [`open_rows`].
pub(crate) fn read_schema(file: &mut InputFile) -> io::Result<Vec<(String, Option<Type>)>> {
    let metadata = read_footer(file)?;
    Ok(Fields::new(metadata.file_metadata(), Rules::default()).describe())
}

/// Returns the name and unit of each column that Arrow wrote as a duration. To Parquet, it is a plain integer.
///
/// # Errors
/// As for [`open_rows`].
pub(crate) fn read_durations(file: &mut InputFile) -> io::Result<Vec<(String, &'static str)>> {
    let metadata = read_footer(file)?;
    let mut entries = metadata.file_metadata().key_value_metadata().into_iter().flatten();
    let schema = entries.find(|entry| entry.key == "ARROW:schema").and_then(|entry| entry.value.as_deref());
    Ok(schema.and_then(list_durations).unwrap_or_default())
}

fn read_footer(file: &mut InputFile) -> io::Result<ParquetMetaData> {
    let size = file.size()?;
    let mut read_word = |offset| {
        let mut word = [0; 4];
        file.read_exact_at(&mut word, offset).map(|()| word)
    };

    if size >= 4 {
        match &read_word(0)? {
            MAGIC => {}
            ENCRYPTED_MAGIC => return Err(invalid_data("encrypted Parquet is not supported".to_owned())),
            _ => return Err(invalid_data("it is not a Parquet file; check `source.format`".to_owned())),
        }
    }
    if size < 12 || &read_word(size - 4)? != MAGIC {
        let message = "the Parquet file has no footer: it is truncated or still being written";
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, message));
    }

    let length = u32::from_le_bytes(read_word(size - 8)?);
    let start = (size - 8).checked_sub(length.into()).ok_or_else(|| corrupt("invalid footer length"))?;
    if length > MAX_FOOTER_BYTES {
        let limit = MAX_FOOTER_BYTES >> 20;
        return Err(invalid_data(format!("its Parquet footer exceeds {limit} MiB; split the file")));
    }

    let mut footer = vec![0; length as usize];
    file.read_exact_at(&mut footer, start)?;
    let metadata = catch_panic(|| {
        ParquetMetaDataReader::decode_metadata(&footer).map_err(|error| {
            invalid_data(format!(
                "its Parquet footer cannot be decoded ({error}): the file is damaged, or its writer departs from the \
                 format; if another tool reads it, rewrite it with that tool"
            ))
        })
    })?;

    let rows: i128 = metadata.row_groups().iter().map(|group| i128::from(group.num_rows())).sum();
    // Some writers leave the total at zero.
    if ![0, rows].contains(&i128::from(metadata.file_metadata().num_rows())) {
        return Err(corrupt("the row counts in its footer disagree"));
    }
    Ok(metadata)
}

/// The library asserts some properties of its input instead of returning an error.
fn catch_panic<T>(decode: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    catch_unwind(AssertUnwindSafe(decode)).unwrap_or_else(|_| Err(corrupt("it cannot be decoded")))
}

/// Keeps errors of the operating system, which may be transient. All others are caused by the content.
pub(super) fn convert_error(error: ParquetError) -> io::Error {
    let code =
        std::error::Error::source(&error).and_then(|cause| cause.downcast_ref::<io::Error>()?.raw_os_error());
    code.map_or_else(|| corrupt(error), io::Error::from_raw_os_error)
}

/// A declared column.
struct Member {
    name: String,
    /// The JSON text that precedes the value.
    prefix: Vec<u8>,
    node: Node,
}

/// The values of one declared column in consecutive rows.
pub(crate) struct ColumnValues<'a> {
    node: &'a Node,
    cursors: &'a mut [Box<dyn ColumnCursor>],
    count: usize,
}

impl ColumnValues<'_> {
    /// Passes each value to `accept`, with the number of its row from 0. A value that it refuses in typed form is
    /// passed again as its rendering. Returns whether it has accepted all in some form.
    pub(crate) fn read(self, accept: ScalarSink<'_>) -> io::Result<bool> {
        self.node.read_rows(self.count, self.cursors, accept)
    }
}

/// The rows of a file. [`Read`] renders ahead, so it must not be mixed with the other ways to read.
pub(crate) struct RowReader {
    file: PageSource,
    metadata: ParquetMetaData,
    members: Vec<Member>,
    /// The leaf columns of all members.
    leaves: Vec<usize>,
    next_group: usize,
    /// The number of rows of the file that precede the cursors.
    next_row: u64,
    /// Rows of the current row group that follow the cursors.
    rows_left: usize,
    /// One for each of `leaves`, in the current row group.
    cursors: Vec<Box<dyn ColumnCursor>>,
    rendered: Vec<u8>,
    consumed: usize,
    /// After an error the cursors are at different rows, so every later read fails too.
    failure: Option<(io::ErrorKind, String)>,
}

impl RowReader {
    pub(crate) fn list_columns(&self) -> impl Iterator<Item = &str> {
        self.members.iter().map(|member| member.name.as_str())
    }

    pub(crate) fn is_at_end(&self) -> bool {
        self.rows_left == 0 && self.next_group == self.metadata.num_row_groups()
    }

    /// Moves to a row, counted from 0. It reads nothing of earlier row groups, and no earlier pages of flat columns.
    ///
    /// # Errors
    /// If the file cannot be read, or has no such row. After any error, the reader must be dropped.
    pub(crate) fn seek(&mut self, row: u64) -> io::Result<()> {
        if row < self.next_row {
            self.next_group = 0;
            self.next_row = 0;
            self.rows_left = 0;
        }

        catch_panic(|| {
            self.require_group(row)?;
            let count = (row - self.next_row) as usize;
            for member in &self.members {
                member.node.skip_rows(count, &mut self.cursors)?;
            }
            self.advance(count);
            Ok(())
        })
    }

    /// Passes the next rows to `read`, column by column, and returns their number: at least one, and at most `limit`.
    /// `read` also gets the column's position in [`Self::list_columns`], and must read the values.
    ///
    /// # Errors
    /// As for [`Self::seek`].
    pub(crate) fn read_columns(
        &mut self,
        limit: usize,
        read: &mut dyn FnMut(usize, ColumnValues<'_>) -> io::Result<()>,
    ) -> io::Result<usize> {
        catch_panic(|| {
            self.require_group(self.next_row)?;
            let count = limit.min(self.rows_left);
            for (position, member) in self.members.iter().enumerate() {
                read(position, ColumnValues { node: &member.node, cursors: &mut self.cursors, count })?;
            }
            self.advance(count);
            Ok(count)
        })
    }

    /// Returns the rendering of the next `count` rows. It ends early if it exceeds `max_bytes`.
    ///
    /// # Errors
    /// As for [`Self::seek`].
    pub(crate) fn render_next(&mut self, count: u64, max_bytes: usize) -> io::Result<Vec<u8>> {
        let end = self.next_row.saturating_add(count);
        let mut lines = Vec::with_capacity(max_bytes);
        catch_panic(|| {
            while self.next_row < end && lines.len() <= max_bytes {
                self.require_group(self.next_row)?;
                self.render_rows(end)?;
                lines.append(&mut self.rendered);
            }
            Ok(())
        })?;
        Ok(lines)
    }

    fn advance(&mut self, count: usize) {
        self.next_row += count as u64;
        self.rows_left -= count;
    }

    fn require_group(&mut self, row: u64) -> io::Result<()> {
        if self.enter_group(row)? { Ok(()) } else { Err(invalid_data(format!("it has no row {}", row + 1))) }
    }

    /// Moves to the start of the row group that has `row`, unless it is the current one. Returns whether there is one.
    fn enter_group(&mut self, row: u64) -> io::Result<bool> {
        if row - self.next_row < self.rows_left as u64 {
            return Ok(true);
        }

        self.cursors.clear();
        while row - self.next_row >= self.rows_left as u64 {
            self.advance(self.rows_left);
            let Some(group) = self.metadata.row_groups().get(self.next_group) else { return Ok(false) };
            self.next_group += 1;
            self.rows_left = usize::try_from(group.num_rows()).map_err(corrupt)?;
        }
        self.open_cursors(self.next_group - 1).map(|()| true)
    }

    fn open_cursors(&mut self, group: usize) -> io::Result<()> {
        let group = self.metadata.row_group(group);
        let chunks = self.leaves.iter().map(|leaf| prepare_chunk(group.column(*leaf)));
        let chunks = chunks.collect::<io::Result<Vec<_>>>()?;
        let pages = self.file.open_chunks(&chunks, self.rows_left)?;
        self.cursors
            .extend(chunks.iter().zip(pages).map(|(chunk, pages)| open_cursor(chunk.column_descr(), pages)));
        Ok(())
    }

    /// Renders some of the rows before row `end`.
    fn render_rows(&mut self, end: u64) -> io::Result<()> {
        while self.rendered.len() < RENDER_BYTES && self.next_row < end {
            if self.rows_left == 0 && !self.enter_group(self.next_row)? {
                break;
            }

            self.advance(1);
            self.rendered.push(b'{');
            for member in &self.members {
                self.rendered.extend_from_slice(&member.prefix);
                member.node.render_row(&mut self.cursors, &mut self.rendered)?;
            }
            self.rendered.extend_from_slice(b"}\n");
        }
        Ok(())
    }
}

impl Read for RowReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if let Some((kind, message)) = &self.failure {
            return Err(io::Error::new(*kind, message.clone()));
        }

        if self.consumed == self.rendered.len() {
            self.rendered.clear();
            self.consumed = 0;
            catch_panic(|| self.render_rows(u64::MAX))
                .map_err(|error| self.file.failure().unwrap_or(error))
                .inspect_err(|error| self.failure = Some((error.kind(), error.to_string())))?;
        }

        let count = (&self.rendered[self.consumed..]).read(buffer)?;
        self.consumed += count;
        Ok(count)
    }
}

fn prepare_chunk(chunk: &ColumnChunkMetaData) -> io::Result<ColumnChunkMetaData> {
    if matches!(chunk.compression(), Compression::BROTLI(_) | Compression::LZO) {
        let message =
            "Brotli and LZO are not supported; write the Parquet file with snappy, gzip, zstd or lz4";
        return Err(invalid_data(message.to_owned()));
    }

    // Some writers give the offset 0 to a dictionary that does not exist.
    let dictionary = chunk.dictionary_page_offset().filter(|offset| *offset != 0);
    chunk.clone().into_builder().set_dictionary_page_offset(dictionary).build().map_err(convert_error)
}
