//! Handshake errors of drivers and executors.

use super::FrameError;
use crate::storage::FileFault;

/// Why a handshake failed. The connection is closed afterward.
#[derive(Debug, thiserror::Error)]
pub(crate) enum HandshakeError {
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error("TLS handshake: {0}")]
    Tls(std::io::Error),
    /// The executor cannot read the job key or record the generation.
    #[error(transparent)]
    File(#[from] FileFault),
    #[error("the executor's first message is not Hello")]
    ExpectedHello,
    #[error("the driver's first message is not Welcome")]
    ExpectedWelcome,
    #[error("the executor's second message is not Proof")]
    ExpectedProof,
    #[error("the driver does not have the job key")]
    UnauthenticatedDriver,
    #[error("the executor does not have the job key")]
    UnauthenticatedExecutor,
    #[error("driver generation {generation} is stale, already saw {highest}")]
    StaleDriver { generation: u64, highest: u64 },
    /// The driver sent `Stop` with this reason.
    #[error("{0}")]
    Rejected(String),
}
