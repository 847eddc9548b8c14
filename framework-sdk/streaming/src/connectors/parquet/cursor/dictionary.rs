//! Cursor over a chunk of strings that are all in its dictionary. Each string is validated and hashed once.
//!
//! The library would copy a reference-counted buffer for every row. So it is given a dictionary of the numbers from 0
//! on, and decodes the unchanged data pages to indexes.

use std::io;
use std::sync::Arc;

use parquet::basic::{Encoding, Type as PhysicalType};
use parquet::column::page::{Page, PageMetadata, PageReader};
use parquet::column::reader::{get_column_reader, get_typed_column_reader};
use parquet::data_type::Int32Type;
use parquet::errors::ParquetError;
use parquet::file::metadata::ColumnChunkMetaData;
use parquet::schema::types::{ColumnDescriptor, Type as SchemaNode};

use super::{ColumnCursor, Levels, ScalarSink, TypedCursor};
use crate::connectors::parquet::corrupt;
use crate::connectors::parquet::digest::{RowDigests, hash_bytes};
use crate::connectors::parquet::reader::convert_error;
use crate::connectors::parquet::render::write_string;
use crate::connectors::parquet::scalar::{DenseValues, DictionaryEntry, Scalar};
use crate::connectors::parquet::schema::Annotation;

/// Returns whether the footer says that all values of `chunk` are byte arrays in its dictionary.
pub(in crate::connectors::parquet) fn has_only_indexes(chunk: &ColumnChunkMetaData) -> bool {
    let encodings = chunk.page_encoding_stats_mask().unwrap_or(chunk.encodings_mask());
    let others = [Encoding::PLAIN, Encoding::DELTA_BYTE_ARRAY, Encoding::DELTA_LENGTH_BYTE_ARRAY];
    chunk.column_type() == PhysicalType::BYTE_ARRAY
        && [Encoding::PLAIN_DICTIONARY, Encoding::RLE_DICTIONARY].iter().any(|kind| encodings.is_set(*kind))
        && !others.iter().any(|kind| encodings.is_set(*kind))
}

/// Opens a column of strings that is in no list.
///
/// # Errors
/// Here or in the cursor, also for a valid chunk: one with invalid UTF-8, or with values that are no indexes.
pub(in crate::connectors::parquet) fn open_dictionary_cursor(
    column: &ColumnDescriptor,
    mut pages: Box<dyn PageReader>,
) -> io::Result<Box<dyn ColumnCursor>> {
    let first = pages.get_next_page().map_err(convert_error)?;
    let dictionary = first.and_then(parse_dictionary).ok_or_else(|| corrupt("no dictionary of strings"))?;
    let numbers: Vec<u8> = (0..dictionary.len() as u32).flat_map(u32::to_le_bytes).collect();
    let numbers = Page::DictionaryPage {
        buf: numbers.into(),
        num_values: dictionary.len() as u32,
        encoding: Encoding::PLAIN,
        is_sorted: false,
    };

    let level = column.max_def_level();
    let node =
        SchemaNode::primitive_type_builder("index", PhysicalType::INT32).build().map_err(convert_error)?;
    let descriptor = ColumnDescriptor::new(Arc::new(node), level, 0, column.path().clone());
    let reader =
        get_column_reader(Arc::new(descriptor), Box::new(IndexPages { numbers: Some(numbers), pages }));
    let indexes = TypedCursor::new(get_typed_column_reader::<Int32Type>(reader), level, None);
    Ok(Box::new(DictionaryCursor { dictionary, indexes }))
}

fn parse_dictionary(page: Page) -> Option<Vec<DictionaryEntry>> {
    let Page::DictionaryPage {
        buf, num_values, encoding: Encoding::PLAIN | Encoding::PLAIN_DICTIONARY, ..
    } = page
    else {
        return None;
    };

    let mut entries = Vec::new();
    let mut rest: &[u8] = &buf;
    for _ in 0..num_values {
        let (length, after) = rest.split_first_chunk::<4>()?;
        let (bytes, after) = after.split_at_checked(u32::from_le_bytes(*length) as usize)?;
        entries.push(DictionaryEntry { text: str::from_utf8(bytes).ok()?.into(), hash: hash_bytes(bytes) });
        rest = after;
    }
    Some(entries)
}

struct DictionaryCursor {
    dictionary: Vec<DictionaryEntry>,
    /// The library rejects an index that is not in the dictionary.
    indexes: TypedCursor<Int32Type>,
}

impl DictionaryCursor {
    fn find_scalar(&self, index: Option<&i32>) -> Scalar<'_> {
        index.map_or(Scalar::Null, |index| Scalar::Entry(&self.dictionary[*index as usize]))
    }

    fn render(&self, index: Option<i32>, out: &mut Vec<u8>) -> io::Result<()> {
        match index {
            Some(index) => write_string(self.dictionary[index as usize].text.as_bytes(), out),
            None => io::Write::write_all(out, b"null"),
        }
    }
}

impl ColumnCursor for DictionaryCursor {
    fn peek(&mut self) -> io::Result<Option<Levels>> {
        self.indexes.peek()
    }

    fn render_next(&mut self, _: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        let index = self.indexes.take_next()?.copied();
        self.render(index, out)
    }

    fn load(&mut self, annotation: Annotation, rows: &mut RowDigests) -> io::Result<()> {
        self.indexes.decode_exactly(rows.count())?;
        if let Some(values) = self.view_dense(annotation) {
            rows.add_dense(values);
            return Ok(());
        }

        for (row, index) in self.indexes.list_entries().enumerate() {
            rows.add(row, self.find_scalar(index));
        }
        Ok(())
    }

    fn view_dense(&self, _: Annotation) -> Option<DenseValues<'_>> {
        Some(DenseValues::Entries { dictionary: &self.dictionary, indexes: self.indexes.list_dense()? })
    }

    // The rendering of a string is refused whenever the string is.
    fn read_loaded(&self, _: Annotation, accept: ScalarSink<'_>) -> bool {
        self.indexes.list_entries().enumerate().all(|(row, index)| accept(row, self.find_scalar(index)))
    }

    fn render_loaded(&self, index: usize, _: Annotation, out: &mut Vec<u8>) -> io::Result<()> {
        self.render(self.indexes.find_entry(index).copied(), out)
    }

    fn skip_rows(&mut self, count: usize) -> io::Result<()> {
        self.indexes.skip_rows(count)
    }
}

/// The data pages of a chunk, after a dictionary of numbers.
struct IndexPages {
    /// `None` once the library has read it.
    numbers: Option<Page>,
    pages: Box<dyn PageReader>,
}

impl PageReader for IndexPages {
    fn get_next_page(&mut self) -> Result<Option<Page>, ParquetError> {
        if let Some(numbers) = self.numbers.take() {
            return Ok(Some(numbers));
        }

        let Some(page) = self.pages.get_next_page()? else { return Ok(None) };
        let has_indexes = matches!(page.encoding(), Encoding::PLAIN_DICTIONARY | Encoding::RLE_DICTIONARY);
        if page.is_dictionary_page() || !has_indexes {
            return Err(ParquetError::General("a page has no indexes".to_owned()));
        }
        Ok(Some(page))
    }

    fn peek_next_page(&mut self) -> Result<Option<PageMetadata>, ParquetError> {
        if self.numbers.is_some() {
            return Ok(Some(PageMetadata { num_rows: None, num_levels: None, is_dict: true }));
        }
        // Skipping must count entries, as reading does, whatever number of rows a page states.
        Ok(self.pages.peek_next_page()?.map(|page| PageMetadata { num_rows: None, ..page }))
    }

    // The library reads a dictionary page, and never skips it.
    fn skip_next_page(&mut self) -> Result<(), ParquetError> {
        self.pages.skip_next_page()
    }
}

impl Iterator for IndexPages {
    type Item = Result<Page, ParquetError>;

    fn next(&mut self) -> Option<Self::Item> {
        self.get_next_page().transpose()
    }
}
