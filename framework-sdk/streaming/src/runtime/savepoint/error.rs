//! Savepoint errors.

use std::path::PathBuf;

use crate::storage::FileFault;
use crate::storage::register::{CodecError, StoreError};

/// An error taking or restoring a savepoint.
#[derive(Debug, thiserror::Error)]
pub enum SavepointError {
    #[error("{} already exists; a savepoint needs a new directory", .0.display())]
    Occupied(PathBuf),
    #[error("the job has not committed anything yet")]
    Nothing,
    #[error("the job has finished, so there is nothing to resume")]
    Finished,
    #[error(
        "the output of batch {batch} is not confirmed as published and might be missing; \
         `tepui stream stop NAME --savepoint DIR` publishes it first"
    )]
    NotPublished { batch: u64 },
    #[error("the job's state does not match the last submitted job file")]
    OtherDescription,
    #[error("{} is not a valid savepoint: {detail}", path.display())]
    Foreign { path: PathBuf, detail: String },
    #[error("{} has format {found}, which this version does not support", path.display())]
    UnknownFormat { path: PathBuf, found: u32 },
    #[error(
        "the savepoint is from an incompatible job: the job files differ in {0}; \
         undo that, or start the job without the savepoint"
    )]
    OtherTopology(String),
    #[error(
        "received records are stored on the agents under job name `{0}`, \
         so only a job with that name can start from this savepoint, to move its checkpoint; \
         without --from, that job resumes and a new one starts from scratch"
    )]
    Received(String),
    #[error(
        "{} contains files from other batches; a job that starts from a savepoint needs its own \
         `sink.path` and `checkpoint.path`",
        .0.display()
    )]
    Used(PathBuf),
    #[error(
        "job `{0}` has a position already and can only resume from it; \
         to move its checkpoint, use the savepoint of `tepui stream stop --savepoint`. \
         Unless its source is `http` or `tcp`, a job with another `name` and its own directories can start from any \
         savepoint"
    )]
    HasPosition(String),
    #[error(transparent)]
    File(#[from] FileFault),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("register: {0}")]
    Store(#[from] StoreError),
}

impl SavepointError {
    /// Returns whether a retry may succeed. An unreadable file may have been swept, or be temporarily inaccessible.
    pub(crate) fn is_transient(&self) -> bool {
        matches!(self, Self::File(error) | Self::Codec(CodecError::Part(error)) if !error.is_final())
    }
}
