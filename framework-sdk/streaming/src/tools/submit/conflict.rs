//! The error of a submission that is valid in itself, but does not fit the job's position or the cluster.

/// Why a valid job cannot be submitted as things stand. The checks of a submission return it in their errors.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
#[non_exhaustive]
pub struct SubmitConflict {
    /// The first key of the job file that is responsible, if one is.
    pub key: Option<String>,
    pub message: String,
}

impl SubmitConflict {
    pub(super) fn new(key: &str, message: String) -> Self {
        Self { key: Some(key.to_owned()), message }
    }
}
