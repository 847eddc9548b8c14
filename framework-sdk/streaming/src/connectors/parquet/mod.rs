//! Apache Parquet files, as source and as sink.
//!
//! ```text
//! fields.rs  the fields of a file, and the leaf columns that each consists of
//! arrow.rs   the durations in the Arrow schema of a footer
//! schema.rs  how the values of a leaf column are to be interpreted
//! reader.rs  a file → JSON lines; or → steps of rows with their digests, from any row on
//! pages.rs   the pages of a column, from a file or an object
//! cursor.rs  pages → the entries of a column; levels.rs decodes their repetition levels, cursor/ dictionaries
//! nested.rs  entries → lists, maps and structs; a stored format
//! render.rs  one value → JSON; a stored format
//! scalar.rs  one value → its typed form, for slots
//! digest.rs  the values of a row → a hash, which offsets and fingerprints count; a stored format
//! writer.rs  rows → a file
//! ```
//!
//! Only the column-level API of the `parquet` crate is used. Its Arrow and record APIs are slow to compile.

pub(super) mod arrow;
mod cursor;
mod digest;
mod fields;
mod levels;
mod nested;
#[cfg(test)]
mod nested_tests;
mod pages;
mod reader;
mod render;
mod scalar;
mod schema;
#[cfg(test)]
mod tests;
mod writer;

use std::io;

pub(crate) use digest::DIGEST_BYTES;
pub(crate) use reader::{
    DigestStream, RowReader, list_map_values, open_rows, open_rows_under, read_durations, read_schema,
};
pub(crate) use render::HYBRID_CALENDAR_MARK;
pub(crate) use scalar::{DenseValues, DictionaryEntry, OrdinaryTime, Scalar};
pub(crate) use writer::{ColumnBuffers, ParquetWriter, write_file};

fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn corrupt(detail: impl std::fmt::Display) -> io::Error {
    invalid_data(format!("the Parquet file is corrupt ({detail}); replace it with an intact copy"))
}
