//! Apache Parquet files, as source and as sink.
//!
//! ```text
//! schema.rs  the columns of a file, and how their values are to be interpreted
//! reader.rs  a file → JSON lines, which the file source reads like decompressed text
//! pages.rs   the pages of a column, from a file or an object
//! render.rs  one value → JSON; a stored format
//! writer.rs  rows → a file
//! ```
//!
//! Only the column-level API of the `parquet` crate is used. Its Arrow and record APIs are slow to compile.

mod pages;
mod reader;
mod render;
mod schema;
#[cfg(test)]
mod tests;
mod writer;

use std::io;

pub(crate) use reader::{open_rows, read_schema};
pub(crate) use writer::{ColumnBuffers, ParquetWriter, write_file};

fn invalid_data(message: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message)
}

fn corrupt(detail: impl std::fmt::Display) -> io::Error {
    invalid_data(format!("the Parquet file is corrupt ({detail}); replace it with an intact copy"))
}
