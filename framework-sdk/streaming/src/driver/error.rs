//! Why an engine stops before its input has ended.

use std::path::PathBuf;

use super::probe::Stopped;
use crate::batch::{Inconsistent, SlotFailure};
use crate::files::FileFault;
use crate::job::Uncomputable;
use crate::register::{CodecError, StoreError};
use crate::savepoint::SavepointError;
use crate::sink::Refused;
use crate::source::SourceError;
use crate::state::StateError;

/// A reason to stop. What has been committed is safe with each of them.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    #[error("generation {mine} of this driver has been replaced by generation {current}")]
    Fenced { mine: u64, current: u64 },
    #[error("somebody else writes the register of this job (version {version} found)")]
    Superseded { version: u64 },
    #[error(
        "the register was written by another job description (topology {found}, this one is {mine}): \
         its state cannot be continued; submit the old description again, or use another job name"
    )]
    OtherTopology { found: String, mine: String },
    #[error("the register belongs to job `{0}`")]
    OtherJob(String),
    #[error(
        "checkpoint.path: it belongs to job `{0}`; choose another one, or empty it if that job is gone for good"
    )]
    OtherOwner(String),
    #[error(
        "{} has files of batches that these masters know nothing of; a job that begins needs `sink.path` and `checkpoint.path` \
         for itself: choose others, or empty them",
        .0.display()
    )]
    Used(PathBuf),
    #[error(
        "{0}; `checkpoint.path` has to be the same folder on every agent, with all that the job has left in it"
    )]
    NoState(FileFault),
    #[error(transparent)]
    Source(#[from] SourceError),
    #[error("slot: {0}")]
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
    #[error("a thread for file work has ended: {0}")]
    Thread(String),
}

impl EngineError {
    /// Whether the data, the job description or a target is at fault: another driver would find the same.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::OtherTopology { .. }
            | Self::OtherJob(_)
            | Self::OtherOwner(_)
            | Self::Used(_)
            | Self::NoState(_)
            | Self::Having(_)
            | Self::Sink(_) => true,
            Self::File(fault)
            | Self::State(StateError::File(fault))
            | Self::Codec(CodecError::Part(fault)) => fault.is_final(),
            Self::State(_) => true,
            Self::Source(source) => !source.is_transient(),
            Self::Slot(slot) => !slot.transient,
            Self::Savepoint(error) => !error.may_pass(),
            _ => false,
        }
    }
}
