//! Layer 4, formats and connectors: how records enter and leave a job.
//!
//! ```text
//! source/     replayable inputs, and the decoding of their formats
//! sink/       outputs, and the encoding of their formats
//! service.rs  probes of the servers that they use
//! lookup.rs   loads the files of lookup tables
//! kafka.rs    connections, for source and sink
//! parquet/    Parquet, for source and sink
//! registry/   messages with schemas, for Kafka's source and sink
//! ```

mod access;
pub(crate) mod kafka;
pub(crate) mod lookup;
pub(crate) mod parquet;
pub(crate) mod registry;
mod service;
pub mod sink;
pub mod source;

pub(crate) use service::ServiceProbe;
