//! Parquet reader: streams the declared columns of a file as JSON lines. It holds about one page and one dictionary of
//! each column in memory.

use std::io::{self, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};

use parquet::basic::{Compression, Encoding};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl, get_column_reader};
use parquet::data_type::DataType;
use parquet::errors::ParquetError;
use parquet::file::metadata::{ColumnChunkMetaData, ParquetMetaData, ParquetMetaDataReader};

use super::pages::PageSource;
use super::render::{PhysicalValue, write_string};
use super::schema::{Annotation, column_name, find_column, natural_type};
use super::{corrupt, invalid_data};
use crate::language::value::{Column, Type};
use crate::storage::InputFile;

const MAGIC: &[u8; 4] = b"PAR1";
const ENCRYPTED_MAGIC: &[u8; 4] = b"PARE";
const MAX_FOOTER_BYTES: u32 = 64 << 20;
/// Number of values of a column that are decoded at a time.
const DECODE_ROWS: usize = 256;
/// Rows are rendered until there are this many bytes.
const RENDER_BYTES: usize = 32 * 1024;

/// Returns the rows of a file as JSON lines: flat objects with one member for each of `columns`.
///
/// # Errors
/// `UnexpectedEof` if the file is incomplete. `InvalidData` if it is corrupt or lacks a column.
pub(crate) fn open_rows(mut file: InputFile, columns: &[Column]) -> io::Result<impl Read + Send + use<>> {
    let metadata = read_footer(&mut file)?;
    let schema = metadata.file_metadata().schema_descr();
    let names: Vec<String> = (0..schema.num_columns()).map(|leaf| column_name(schema, leaf)).collect();

    let mut members = Vec::new();
    for column in columns {
        let (leaf, annotation) = find_column(schema, &names, &column.name)?;
        let mut prefix = if members.is_empty() { Vec::new() } else { vec![b','] };
        write_string(column.name.as_bytes(), &mut prefix)?;
        prefix.push(b':');
        members.push(Member { prefix, leaf, annotation });
    }

    Ok(RowReader {
        file: PageSource::new(file),
        metadata,
        members,
        next_group: 0,
        rows_left: 0,
        cursors: Vec::new(),
        rendered: Vec::new(),
        consumed: 0,
        failure: None,
    })
}

/// Returns the name and type of each column of a file. The type is `None` if no column type corresponds to it.
///
/// # Errors
/// As for [`open_rows`].
pub(crate) fn read_schema(file: &mut InputFile) -> io::Result<Vec<(String, Option<Type>)>> {
    let metadata = read_footer(file)?;
    let schema = metadata.file_metadata().schema_descr();
    let describe = |leaf| (column_name(schema, leaf), natural_type(&schema.column(leaf)));
    let mut columns: Vec<_> = (0..schema.num_columns()).map(describe).collect();
    columns.dedup();
    Ok(columns)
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
    let metadata = catch_panic(|| ParquetMetaDataReader::decode_metadata(&footer).map_err(convert_error))?;

    let rows: i128 = metadata.row_groups().iter().map(|group| i128::from(group.num_rows())).sum();
    if rows != i128::from(metadata.file_metadata().num_rows()) {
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
    /// The JSON text that precedes the value.
    prefix: Vec<u8>,
    leaf: usize,
    annotation: Annotation,
}

struct RowReader {
    file: PageSource,
    metadata: ParquetMetaData,
    members: Vec<Member>,
    next_group: usize,
    /// Rows of the current row group that have not been rendered.
    rows_left: usize,
    /// One for each member, in the current row group.
    cursors: Vec<Box<dyn ColumnCursor>>,
    rendered: Vec<u8>,
    consumed: usize,
    /// After an error the cursors are at different rows, so every later read fails too.
    failure: Option<(io::ErrorKind, String)>,
}

impl RowReader {
    fn render_rows(&mut self) -> io::Result<()> {
        while self.rendered.len() < RENDER_BYTES {
            if self.rows_left == 0 {
                let Some(group) = self.metadata.row_groups().get(self.next_group) else { break };
                self.next_group += 1;
                self.rows_left = usize::try_from(group.num_rows()).map_err(corrupt)?;
                self.cursors.clear();
                if self.rows_left > 0 {
                    let chunks: Vec<_> =
                        self.members.iter().map(|member| group.column(member.leaf)).collect();
                    chunks.iter().try_for_each(|chunk| check_codec(chunk))?;
                    let pages = self.file.open_chunks(&chunks, self.rows_left)?;
                    self.cursors
                        .extend(chunks.iter().zip(pages).map(|(chunk, pages)| open_cursor(chunk, pages)));
                }
                continue;
            }

            self.rows_left -= 1;
            self.rendered.push(b'{');
            for (member, cursor) in self.members.iter().zip(&mut self.cursors) {
                self.rendered.extend_from_slice(&member.prefix);
                cursor.render_next(member.annotation, &mut self.rendered)?;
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
            catch_panic(|| self.render_rows())
                .map_err(|error| self.file.failure().unwrap_or(error))
                .inspect_err(|error| self.failure = Some((error.kind(), error.to_string())))?;
        }

        let count = (&self.rendered[self.consumed..]).read(buffer)?;
        self.consumed += count;
        Ok(count)
    }
}

/// A position in a column chunk.
trait ColumnCursor: Send {
    fn render_next(&mut self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()>;
}

fn check_codec(chunk: &ColumnChunkMetaData) -> io::Result<()> {
    if matches!(chunk.compression(), Compression::BROTLI(_) | Compression::LZO) {
        let message =
            "Brotli and LZO are not supported; write the Parquet file with snappy, gzip, zstd or lz4";
        return Err(invalid_data(message.to_owned()));
    }
    Ok(())
}

fn open_cursor(chunk: &ColumnChunkMetaData, pages: Box<dyn PageReader>) -> Box<dyn ColumnCursor> {
    let pages = Box::new(CheckedPages { pages, has_dictionary: false });
    let level = chunk.column_descr().max_def_level();
    match get_column_reader(chunk.column_descr_ptr(), pages) {
        ColumnReader::BoolColumnReader(reader) => Box::new(TypedCursor::new(reader, level)),
        ColumnReader::Int32ColumnReader(reader) => Box::new(TypedCursor::new(reader, level)),
        ColumnReader::Int64ColumnReader(reader) => Box::new(TypedCursor::new(reader, level)),
        ColumnReader::Int96ColumnReader(reader) => Box::new(TypedCursor::new(reader, level)),
        ColumnReader::FloatColumnReader(reader) => Box::new(TypedCursor::new(reader, level)),
        ColumnReader::DoubleColumnReader(reader) => Box::new(TypedCursor::new(reader, level)),
        ColumnReader::ByteArrayColumnReader(reader) => Box::new(TypedCursor::new(reader, level)),
        ColumnReader::FixedLenByteArrayColumnReader(reader) => Box::new(TypedCursor::new(reader, level)),
    }
}

struct TypedCursor<T: DataType> {
    reader: ColumnReaderImpl<T>,
    /// The definition level of a value that is not null.
    max_level: i16,
    /// The definition levels of the decoded rows, the next one last.
    levels: Vec<i16>,
    /// The values of those rows that are not null, the next one last.
    values: Vec<T::T>,
}

impl<T: DataType> TypedCursor<T> {
    fn new(reader: ColumnReaderImpl<T>, max_level: i16) -> Self {
        Self { reader, max_level, levels: Vec::new(), values: Vec::new() }
    }
}

impl<T: DataType<T: PhysicalValue>> ColumnCursor for TypedCursor<T> {
    fn render_next(&mut self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        if self.levels.is_empty() {
            let decoded =
                self.reader.read_records(DECODE_ROWS, Some(&mut self.levels), None, &mut self.values);
            // A required column stores no levels.
            self.levels.resize(decoded.map_err(convert_error)?.0, 0);
            self.levels.reverse();
            self.values.reverse();
        }

        let value = match self.levels.pop() {
            Some(level) if level < self.max_level => return io::Write::write_all(out, b"null"),
            Some(level) if level == self.max_level => self.values.pop(),
            _ => None,
        };
        value.ok_or_else(|| corrupt("a column has fewer values than rows"))?.render(annotation, out)
    }
}

/// Checks dictionaries before the library uses them: it allocates as many entries as a page header states.
struct CheckedPages {
    pages: Box<dyn PageReader>,
    has_dictionary: bool,
}

impl PageReader for CheckedPages {
    fn get_next_page(&mut self) -> Result<Option<Page>, ParquetError> {
        let Some(page) = self.pages.get_next_page()? else { return Ok(None) };
        let is_valid = if page.is_dictionary_page() {
            self.has_dictionary = true;
            page.num_values() as usize <= page.buffer().len().max(2)
        } else {
            self.has_dictionary
                || !matches!(page.encoding(), Encoding::PLAIN_DICTIONARY | Encoding::RLE_DICTIONARY)
        };
        if is_valid { Ok(Some(page)) } else { Err(ParquetError::General("invalid dictionary".to_owned())) }
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>, ParquetError> {
        self.pages.peek_next_page()
    }

    fn skip_next_page(&mut self) -> Result<(), ParquetError> {
        self.pages.skip_next_page()
    }

    // Only columns without repetition are read, in which no record spans pages.
    fn at_record_boundary(&mut self) -> Result<bool, ParquetError> {
        Ok(true)
    }
}

impl Iterator for CheckedPages {
    type Item = Result<Page, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}
