//! Cursors over column chunks. Each decodes a bounded number of entries at a time, however long a list is.
//!
//! The library reads a repeated column by whole rows, and a few bytes of a page can describe a row of billions of
//! entries. So the repetition levels are removed from each page and decoded here, and the library sees a flat column.

mod dictionary;

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use parquet::basic::Encoding;
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::column::reader::{ColumnReader, ColumnReaderImpl, get_column_reader};
use parquet::data_type::DataType;
use parquet::errors::ParquetError;
use parquet::schema::types::ColumnDescriptor;
use tepui_std_ext::sync::lock;

pub(super) use self::dictionary::{has_only_indexes, open_dictionary_cursor};
use super::corrupt;
use super::digest::RowDigests;
use super::levels::LevelDecoder;
use super::reader::convert_error;
use super::render::PhysicalValue;
use super::scalar::{DenseValues, Scalar, ToScalar};
use super::schema::Annotation;

/// Number of entries of a column that are decoded at a time.
pub(super) const DECODE_ENTRIES: usize = 256;

/// The repetition levels of the pages that the library has read, and that are not used up.
type PendingLevels = Arc<Mutex<VecDeque<LevelDecoder>>>;

/// Takes a value and its number, from 0, and returns whether it has accepted it.
pub(super) type ScalarSink<'a> = &'a mut dyn FnMut(usize, Scalar<'_>) -> bool;

/// Where an entry of a column belongs in its row.
#[derive(Clone, Copy)]
pub(super) struct Levels {
    /// How many of the optional and repeated fields on the column's path are present.
    pub(super) definition: i16,
    /// The depth of the list that the entry continues. 0 begins a row.
    pub(super) repetition: i16,
}

/// A position in a column chunk.
pub(super) trait ColumnCursor: Send {
    /// Returns the levels of the next entry, or `None` at the end of the chunk.
    fn peek(&mut self) -> io::Result<Option<Levels>>;

    /// Renders the next entry, which is `null` if it has no value, and moves on.
    fn render_next(&mut self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()>;

    /// Loads one entry for each of `rows` from a column that is in no list, adds it to that row, and moves past them.
    /// It must not be mixed with the methods above.
    fn load(&mut self, annotation: Annotation, rows: &mut RowDigests) -> io::Result<()>;

    /// Returns the loaded entries, if they are all of one common type.
    fn view_dense(&self, annotation: Annotation) -> Option<DenseValues<'_>>;

    /// Passes the loaded entries to `accept`, and the rendering of each that it refuses in typed form. Returns whether
    /// it has accepted all in some form.
    fn read_loaded(&self, annotation: Annotation, accept: ScalarSink<'_>) -> bool;

    /// Renders one of the loaded entries.
    fn render_loaded(&self, index: usize, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()>;

    /// Moves past `count` rows of a column that is read with [`Self::load`]. Pages that they fill are not read.
    fn skip_rows(&mut self, count: usize) -> io::Result<()>;
}

pub(super) fn open_cursor(column: &ColumnDescriptor, pages: Box<dyn PageReader>) -> Box<dyn ColumnCursor> {
    let level = column.max_def_level();
    let pending = (column.max_rep_level() > 0).then(PendingLevels::default);
    let pages = Box::new(CheckedPages {
        pages,
        has_dictionary: false,
        max_repetition: column.max_rep_level(),
        pending: pending.clone(),
    });

    let flat = ColumnDescriptor::new(column.self_type_ptr(), level, 0, column.path().clone());
    match get_column_reader(Arc::new(flat), pages) {
        ColumnReader::BoolColumnReader(reader) => Box::new(TypedCursor::new(reader, level, pending)),
        ColumnReader::Int32ColumnReader(reader) => Box::new(TypedCursor::new(reader, level, pending)),
        ColumnReader::Int64ColumnReader(reader) => Box::new(TypedCursor::new(reader, level, pending)),
        ColumnReader::Int96ColumnReader(reader) => Box::new(TypedCursor::new(reader, level, pending)),
        ColumnReader::FloatColumnReader(reader) => Box::new(TypedCursor::new(reader, level, pending)),
        ColumnReader::DoubleColumnReader(reader) => Box::new(TypedCursor::new(reader, level, pending)),
        ColumnReader::ByteArrayColumnReader(reader) => Box::new(TypedCursor::new(reader, level, pending)),
        ColumnReader::FixedLenByteArrayColumnReader(reader) => {
            Box::new(TypedCursor::new(reader, level, pending))
        }
    }
}

/// The vectors hold the entries that were decoded last.
struct TypedCursor<T: DataType> {
    reader: ColumnReaderImpl<T>,
    /// The definition level of a value that is not null.
    max_level: i16,
    /// `None` if the column is in no list.
    pending: Option<PendingLevels>,
    definitions: Vec<i16>,
    repetitions: Vec<i16>,
    /// Only for the entries that are not null.
    values: Vec<T::T>,
    next_entry: usize,
    next_value: usize,
}

impl<T: DataType> TypedCursor<T> {
    fn new(reader: ColumnReaderImpl<T>, max_level: i16, pending: Option<PendingLevels>) -> Self {
        Self {
            reader,
            max_level,
            pending,
            definitions: Vec::new(),
            repetitions: Vec::new(),
            values: Vec::new(),
            next_entry: 0,
            next_value: 0,
        }
    }

    #[inline(never)]
    fn decode_more(&mut self, limit: usize) -> io::Result<()> {
        self.definitions.clear();
        self.repetitions.clear();
        self.values.clear();
        self.next_entry = 0;
        self.next_value = 0;

        let decoded = self.reader.read_records(limit, Some(&mut self.definitions), None, &mut self.values);
        let count = decoded.map_err(convert_error)?.0;
        // A required column stores no levels.
        self.definitions.resize(count, 0);

        match &self.pending {
            Some(pending) => decode_repetitions(pending, count, &mut self.repetitions),
            None => Ok(()),
        }
    }

    /// Returns the value of each entry that was decoded last, or `None` if it has none.
    #[inline(always)]
    fn list_entries(&self) -> impl Iterator<Item = Option<&T::T>> {
        let mut values = self.values.iter();
        self.definitions.iter().map(move |level| if *level == self.max_level { values.next() } else { None })
    }

    /// Returns the value of one of the entries that were decoded last.
    fn find_entry(&self, index: usize) -> Option<&T::T> {
        let earlier = self.definitions[..index].iter().filter(|level| **level == self.max_level).count();
        if self.definitions[index] == self.max_level { self.values.get(earlier) } else { None }
    }

    /// Returns the values of the entries that were decoded last, if each has one.
    fn list_dense(&self) -> Option<&[T::T]> {
        (self.values.len() == self.definitions.len()).then_some(self.values.as_slice())
    }

    fn decode_exactly(&mut self, count: usize) -> io::Result<()> {
        self.decode_more(count)?;
        let highest = self.definitions.iter().fold(0, |highest, level| level.cast_unsigned().max(highest));
        if self.definitions.len() != count || highest > self.max_level.cast_unsigned() {
            return Err(too_few_values());
        }
        Ok(())
    }

    /// Returns the value of the next entry, or `None` if it has none, and moves on.
    #[inline(always)]
    fn take_next(&mut self) -> io::Result<Option<&T::T>> {
        if self.next_entry == self.definitions.len() {
            self.decode_more(DECODE_ENTRIES)?;
        }

        let level = *self.definitions.get(self.next_entry).ok_or_else(too_few_values)?;
        self.next_entry += 1;
        if level < self.max_level {
            return Ok(None);
        }

        self.next_value += 1;
        match self.values.get(self.next_value - 1) {
            Some(value) if level == self.max_level => Ok(Some(value)),
            _ => Err(too_few_values()),
        }
    }
}

fn decode_repetitions(pending: &PendingLevels, count: usize, levels: &mut Vec<i16>) -> io::Result<()> {
    let mut pages = lock(pending);
    while levels.len() < count {
        let page = pages.front_mut().ok_or_else(|| corrupt("a list has too few repetition levels"))?;
        match page.next_level()? {
            Some(level) => levels.push(level),
            None => drop(pages.pop_front()),
        }
    }
    Ok(())
}

impl<T: DataType<T: PhysicalValue + ToScalar>> ColumnCursor for TypedCursor<T> {
    fn peek(&mut self) -> io::Result<Option<Levels>> {
        if self.next_entry == self.definitions.len() {
            self.decode_more(DECODE_ENTRIES)?;
        }
        let repetition = self.repetitions.get(self.next_entry).copied().unwrap_or(0);
        Ok(self.definitions.get(self.next_entry).map(|&definition| Levels { definition, repetition }))
    }

    fn render_next(&mut self, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        match self.take_next()? {
            Some(value) => value.render(annotation, out),
            None => io::Write::write_all(out, b"null"),
        }
    }

    fn load(&mut self, annotation: Annotation, rows: &mut RowDigests) -> io::Result<()> {
        self.decode_exactly(rows.count())?;
        if let Some(values) = self.view_dense(annotation) {
            rows.add_dense(values);
            return Ok(());
        }

        let mut rendered = Vec::new();
        for (index, value) in self.list_entries().enumerate() {
            let Some(value) = value else {
                rows.add(index, Scalar::Null);
                continue;
            };

            if let Some(scalar) = value.to_digested(annotation) {
                rows.add(index, scalar);
            } else {
                rendered.clear();
                value.render(annotation, &mut rendered)?;
                rows.add(index, Scalar::Rendered(&rendered));
            }
        }
        Ok(())
    }

    fn view_dense(&self, annotation: Annotation) -> Option<DenseValues<'_>> {
        ToScalar::to_dense(self.list_dense()?, annotation)
    }

    fn read_loaded(&self, annotation: Annotation, accept: ScalarSink<'_>) -> bool {
        let mut rendered = Vec::new();
        self.list_entries().enumerate().all(|(index, value)| {
            let Some(value) = value else { return accept(index, Scalar::Null) };
            if value.to_scalar(annotation).is_some_and(|scalar| accept(index, scalar)) {
                return true;
            }

            rendered.clear();
            value.render(annotation, &mut rendered).is_ok() && accept(index, Scalar::Rendered(&rendered))
        })
    }

    fn render_loaded(&self, index: usize, annotation: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        match self.find_entry(index) {
            Some(value) => value.render(annotation, out),
            None => io::Write::write_all(out, b"null"),
        }
    }

    fn skip_rows(&mut self, count: usize) -> io::Result<()> {
        let skipped = self.reader.skip_records(count).map_err(convert_error)?;
        if skipped == count { Ok(()) } else { Err(too_few_values()) }
    }
}

#[cold]
fn too_few_values() -> io::Error {
    corrupt("a column has fewer values than rows")
}

/// Removes the repetition levels from pages, and checks dictionaries before the library uses them: it allocates as
/// many entries as a page header states.
struct CheckedPages {
    pages: Box<dyn PageReader>,
    has_dictionary: bool,
    max_repetition: i16,
    pending: Option<PendingLevels>,
}

impl PageReader for CheckedPages {
    fn get_next_page(&mut self) -> Result<Option<Page>, ParquetError> {
        let Some(mut page) = self.pages.get_next_page()? else { return Ok(None) };
        let is_valid = if page.is_dictionary_page() {
            self.has_dictionary = true;
            page.num_values() as usize <= page.buffer().len().max(2)
        } else {
            self.has_dictionary
                || !matches!(page.encoding(), Encoding::PLAIN_DICTIONARY | Encoding::RLE_DICTIONARY)
        };
        if !is_valid {
            return Err(ParquetError::General("invalid dictionary".to_owned()));
        }

        if let Some(pending) = &self.pending
            && !page.is_dictionary_page()
        {
            let invalid =
                || ParquetError::General("repetition levels that are invalid or not in RLE".to_owned());
            let encoded = split_off_repetitions(&mut page).ok_or_else(invalid)?;
            if page.num_values() > 0 {
                lock(pending).push_back(LevelDecoder::new(encoded, self.max_repetition, page.num_values()));
            }
        }
        Ok(Some(page))
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>, ParquetError> {
        // Skipping must count entries, as reading does, whatever number of rows a page states.
        Ok(self.pages.peek_next_page()?.map(|page| PageMetadata { num_rows: None, ..page }))
    }

    fn skip_next_page(&mut self) -> Result<(), ParquetError> {
        self.pages.skip_next_page()
    }

    // To the library, every entry is a record.
    fn at_record_boundary(&mut self) -> Result<bool, ParquetError> {
        Ok(true)
    }
}

fn split_off_repetitions(page: &mut Page) -> Option<Bytes> {
    let (buffer, length) = match page {
        Page::DataPage { buf, rep_level_encoding: Encoding::RLE, .. } => {
            let length = u32::from_le_bytes(*buf.first_chunk()?);
            *buf = buf.slice(4..);
            (buf, length)
        }
        Page::DataPageV2 { buf, rep_levels_byte_len, .. } => (buf, std::mem::take(rep_levels_byte_len)),
        _ => return None,
    };
    (length as usize <= buffer.len()).then(|| buffer.split_to(length as usize))
}

impl Iterator for CheckedPages {
    type Item = Result<Page, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}
