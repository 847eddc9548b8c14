//! Response construction: success and error responses, rendering of reads, and streamed bodies.

pub(crate) mod chunked_body;
pub(crate) mod error;
pub(crate) mod json_cache;
pub(crate) mod large_reads;
pub(crate) mod lazy_seq;
pub(crate) mod read_options;
pub(crate) mod record_body;
pub(crate) mod render;
pub(crate) mod respond;
