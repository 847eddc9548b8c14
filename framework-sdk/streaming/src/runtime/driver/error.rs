//! Errors that stop the engine before the end of its input.

use std::path::PathBuf;

use crate::connectors::sink::{Refused, SinkError};
use crate::connectors::source::SourceError;
use crate::language::job::Uncomputable;
use crate::runtime::batch::SlotFailure;
use crate::runtime::commit::{Inconsistent, Rejection};
use crate::runtime::savepoint::SavepointError;
use crate::storage::FileFault;
use crate::storage::probe::Stopped;
use crate::storage::register::{CodecError, StoreError};
use crate::storage::state::StateError;

/// An error that stops the engine. Committed data is safe in every case.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("generation {mine} of this driver has been replaced by generation {current}")]
    Fenced { mine: u64, current: u64 },
    #[error("another writer has changed this job's register (found version {version})")]
    Superseded { version: u64 },
    #[error(
        "the job's state was written by an incompatible job file, which had {found}; this one has {mine}; \
         resubmit the old job file, or use a new job name"
    )]
    OtherTopology { found: String, mine: String },
    #[error("the register belongs to job `{0}`")]
    OtherJob(String),
    #[error(
        "checkpoint.path: already used by job `{0}`; choose another path, \
         or empty this one if that job is no longer needed"
    )]
    OtherOwner(String),
    #[error(
        "{} contains files from batches unknown to these masters; a new job needs its own \
         `sink.path` and `checkpoint.path`, so choose other paths or empty these if their files are no longer \
         needed",
        .0.display()
    )]
    Used(PathBuf),
    #[error(
        "{0}; `checkpoint.path` must be the same directory on every agent and contain all of the job's files, \
         or be left out if the job has always had its checkpoint in the cluster and was not purged"
    )]
    NoState(FileFault),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("{0}")]
    Slot(#[from] SlotFailure),
    #[error(transparent)]
    Inconsistent(#[from] Inconsistent),
    #[error(transparent)]
    State(#[from] StateError),
    #[error(transparent)]
    File(#[from] FileFault),
    #[error("aggregate.having: {0}")]
    Having(#[from] Uncomputable),
    #[error(transparent)]
    Sink(#[from] Refused),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error("register: {0}")]
    Store(#[from] StoreError),
    #[error("savepoint: {0}")]
    Savepoint(#[from] SavepointError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
    #[error("a blocking I/O task failed: {0}")]
    Thread(String),
}

impl EngineError {
    /// Returns whether the data, the job file or a sink is at fault, so that another driver would fail in the same way.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::OtherTopology { .. }
            | Self::OtherJob(_)
            | Self::OtherOwner(_)
            | Self::Used(_)
            | Self::NoState(_)
            | Self::Having(_)
            | Self::Sink(_) => true,
            Self::File(error)
            | Self::State(StateError::File(error))
            | Self::Codec(CodecError::Part(error)) => error.is_final(),
            Self::State(_) => true,
            Self::Source(source) => !source.is_transient(),
            Self::Slot(slot) => !slot.transient,
            Self::Savepoint(error) => !error.is_transient(),
            _ => false,
        }
    }
}

impl From<Rejection> for EngineError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Fenced { mine, current } => Self::Fenced { mine, current },
            Rejection::Superseded { version } => Self::Superseded { version },
        }
    }
}

impl From<SinkError> for EngineError {
    fn from(error: SinkError) -> Self {
        match error {
            SinkError::Refused(error) => Self::Sink(error),
            SinkError::File(error) => Self::File(error),
            SinkError::Thread(error) => Self::Thread(error.to_string()),
            SinkError::Stopped(error) => Self::Stopped(error),
        }
    }
}
