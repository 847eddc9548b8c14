//! Errors of the checkpoint client.

use tepui_checkpoints::Refusal;

use crate::leader_call::CallError;
use crate::operator::OperatorError;
use crate::state_store::RegisterError;

/// Why a call to the checkpoint store failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CheckpointError {
    /// The file is garbage, or every voter lacks it.
    #[error("{0}")]
    NotFound(String),
    /// Every voter has responded, and none has an intact copy.
    #[error("{0}")]
    Corrupt(String),
    /// The name is garbage, so it can be neither written nor kept.
    #[error("{0}")]
    Obsolete(String),
    /// A bound is reached. Release files or wait, then write the same name again.
    #[error("{0}")]
    Full(String),
    /// Too few masters have responded. A write may or may not have taken effect, and can be repeated.
    #[error("{0}")]
    Unavailable(String),
    /// The masters, or this program, are of a release that is too old.
    #[error("{0}")]
    Unsupported(String),
    /// The driver has no store.
    #[error("{0}")]
    NoStore(String),
    /// The credentials do not allow the call.
    #[error("{0}")]
    Denied(String),
    /// A name or a size is not allowed.
    #[error("{0}")]
    Invalid(String),
    /// A newer generation of the driver exists, so this process must stop.
    #[error("the driver has been replaced by generation {generation}")]
    Fenced { generation: u64 },
}

impl CheckpointError {
    /// Returns whether the same call may succeed later.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Full(_) | Self::Unavailable(_))
    }

    pub(super) fn old_release(address: &str) -> Self {
        Self::Unsupported(format!(
            "the master at {address} runs a release before 0.3.0, which cannot keep checkpoints; upgrade the masters, \
             or give the job a checkpoint in a shared directory or in S3"
        ))
    }
}

impl From<Refusal> for CheckpointError {
    fn from(refusal: Refusal) -> Self {
        let message = refusal.to_string();
        match refusal {
            Refusal::Garbage(_) => Self::Obsolete(message),
            Refusal::NoStore(_) => Self::NoStore(message),
            Refusal::Full(_) => Self::Full(message),
            Refusal::Invalid(_) => Self::Invalid(message),
            // One master without a copy says nothing about the others.
            Refusal::Absent | Refusal::Corrupt | Refusal::Throttled { .. } | Refusal::Unavailable(_) => {
                Self::Unavailable(message)
            }
        }
    }
}

impl From<RegisterError> for CheckpointError {
    fn from(error: RegisterError) -> Self {
        let message = format!("failed to access the register of the checkpoint store: {error}");
        match error {
            RegisterError::TooLarge(_) => Self::Invalid(message),
            RegisterError::Operator(OperatorError::Call(CallError::Refused {
                status: 401 | 403, ..
            })) => Self::Denied(message),
            RegisterError::Operator(_) => Self::Unavailable(message),
        }
    }
}
