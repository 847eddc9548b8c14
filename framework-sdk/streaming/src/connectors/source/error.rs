//! Source errors. Each names the file, partition or WAL concerned.

use std::io;

use crate::connectors::kafka::KafkaFault;

/// An error reading the source.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    #[error("failed to read {file}: {source}")]
    Io { file: String, source: io::Error },
    #[error("source.path: {path} does not exist; on a cluster, all agents must share it")]
    Absent { path: String },
    #[error(
        "{file} has shrunk from {was} to {is} bytes after it was read; \
         restore or remove it, or rename it to read all of it as a new file"
    )]
    Shrunk { file: String, was: u64, is: u64 },
    #[error("{file} has changed after it was read: {detail}")]
    Changed { file: String, detail: String },
    #[error("{file} was removed before it was fully read; put it back")]
    Missing { file: String },
    #[error("{folder} contains more than {limit} input files; move those that have been read elsewhere")]
    TooManyFiles { folder: String, limit: usize }, // released
    #[error("{file} has no column `{column}`")]
    MissingColumn { file: String, column: String },
    #[error("{file}, record at byte {offset}: {detail}")]
    BadRecord { file: String, offset: u64, detail: String },
    #[error("{partition}, message at offset {offset}: {detail}")]
    BadMessage { partition: String, offset: u64, detail: String },
    #[error(
        "offsets {from} to {to} of {partition} were deleted before they were read; \
         set `source.on_gap = \"skip\"` to continue without them"
    )]
    Gap { partition: String, from: u64, to: u64 },
    #[error(
        "requests {from} to {} of sender {sender} were acknowledged but are no longer on any disk, \
         or the sender skipped these numbers or sent them out of order; \
         submit the job again while the sender repeats them, or \
         set `source.on_gap = \"skip\"` to continue without them and without those of any further gap", to - 1
    )]
    LostRequests { sender: String, from: u64, to: u64 },
    #[error(
        "bytes {from} to {to} of WAL {log} were acknowledged but are no longer on any disk; \
         set `source.on_gap = \"skip\"` to continue without them"
    )]
    LostLog { log: String, from: u64, to: u64 },
    #[error(transparent)]
    Kafka(#[from] KafkaFault),
    #[error("{file}, byte {offset}: a record is longer than {limit} bytes")]
    RecordTooLong { file: String, offset: u64, limit: u64 },
}

impl SourceError {
    pub(crate) fn io(file: &str) -> impl FnOnce(io::Error) -> Self {
        let file = file.to_owned();
        move |source| Self::Io { file, source }
    }

    /// Returns an error in the content of `file`, which no retry fixes.
    pub(crate) fn invalid(file: &str, detail: impl std::fmt::Display) -> Self {
        Self::io(file)(io::Error::new(io::ErrorKind::InvalidData, detail.to_string()))
    }

    /// Returns whether a retry, later or on another host, may succeed.
    pub(crate) fn is_transient(&self) -> bool {
        match self {
            // Data that fails to decompress, or that S3 cannot serve, will fail everywhere.
            Self::Io { source, .. } => !matches!(
                source.kind(),
                io::ErrorKind::InvalidData | io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
            ),
            Self::Kafka(error) => error.transient,
            _ => false,
        }
    }
}
