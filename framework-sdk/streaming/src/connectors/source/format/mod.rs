//! File formats: from the bytes of a file to records, and from records to typed rows.
//!
//! The driver finds record boundaries, and executors decode ranges. Each derives a file's [`Layout`] on its own, from
//! nothing but the job, the file's name and its bytes up to the header, so they agree however much the file has grown.
//!
//! ```text
//! name.rs       format, compression and partition values of a path
//! content.rs    decompression and transcoding
//! gzip.rs       gzip, and access points within it
//! layout.rs     what is known about one file; record boundaries
//! header.rs     detection of delimiter and header
//! tokenizer.rs  CSV syntax
//! byte_mask.rs  vectorized searches
//! json.rs       JSON objects, also of Kafka and receivers
//! json_shape.rs reads objects that are spelled like an earlier one
//! json_syntax.rs skips JSON values
//! document.rs   JSON documents, whose records are the elements of an array
//! members.rs    JSON members that a record lacks
//! non_finite.rs the bare NaN and Infinity in JSON
//! decoder.rs    records → rows
//! typed.rs      the columns of a Parquet file → rows
//! drift.rs      input that the declared columns do not cover
//! totals.rs     the total row of a spreadsheet
//! sample.rs     reading a file outside a batch
//! error.rs      errors
//! ```

mod byte_mask;
pub(super) mod content;
mod decoder;
pub(super) mod document;
pub(crate) mod drift;
mod error;
mod gzip;
mod header;
mod json;
mod json_shape;
mod json_syntax;
pub(super) mod layout;
mod members;
mod name;
mod non_finite;
mod sample;
#[cfg(test)]
pub(crate) mod tests;
mod tokenizer;
mod totals;
mod typed;

pub(crate) use content::find_line;
pub(crate) use decoder::{Decoded, RangeData, RecordDecoder};
pub(crate) use error::{FormatError, bad_record};
pub(crate) use gzip::AccessPoint;
pub(crate) use header::fold;
pub(crate) use json::JsonDecoder;
pub(crate) use layout::Layout;
pub(crate) use members::MemberCheck;
pub(crate) use name::{classify, partition_values};
pub(crate) use non_finite::{mask_non_finite, may_have_non_finite, replace_non_finite, unmask};
pub use sample::read_file_in_batches;
pub(crate) use sample::{JsonTypes, RawSample, SniffOptions, decode_sample, sniff};
pub(crate) use tokenizer::csv_message_fields;
pub(crate) use typed::TypedDecoder;
