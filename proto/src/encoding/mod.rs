//! Message encodings: JSON and protobuf, their media types, RecordIO framing and the bound on decoding.

pub mod decoded_size;
pub mod json;
pub mod media_type;
pub mod recordio;
pub mod unknown;
pub mod wire;
