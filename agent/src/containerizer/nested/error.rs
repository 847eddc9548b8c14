//! Errors of launching and removing nested containers. The operator API returns their messages.

use std::io;
use std::process::ExitStatus;
use std::time::Duration;

use super::id_path::ContainerIdPath;
use crate::containerizer::ShimError;
use crate::fetcher::FetchError;
use crate::images::ImageError;
use crate::secrets::SecretError;

/// Why a nested container was not launched or removed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NestedError {
    #[error("failed to connect the session: {0}")]
    Session(io::Error),
    #[error(transparent)]
    Prepare(io::Error),
    #[error("images require an agent that runs as root and is allowed to mount")]
    CannotMount,
    #[error(transparent)]
    Image(#[from] ImageError),
    #[error(transparent)]
    Secret(#[from] SecretError),
    #[error("failed to create the sandbox: {0}")]
    Sandbox(SandboxError),
    #[error(transparent)]
    Fetch(#[from] FetchError),
    #[error(transparent)]
    Shim(#[from] ShimError),
    #[error("killed before it was started")]
    KilledBeforeStart,
    #[error("container '{0}' has not terminated yet")]
    StillRunning(ContainerIdPath),
    #[error("container '{0}' is not running")]
    ParentNotRunning(ContainerIdPath),
    #[error("the agent is stopping")]
    AgentStopping,
}

/// Why a sandbox was not created or removed. `command` is what ran in the parent container to do so.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SandboxError {
    #[error("{command}: {cause}")]
    NotRun { command: String, cause: io::Error },
    #[error("{command}: {status}")]
    Failed { command: String, status: ExitStatus },
    #[error("{command}: timed out after {timeout:?}")]
    Timeout { command: String, timeout: Duration },
    #[error(transparent)]
    Chown(io::Error),
}
