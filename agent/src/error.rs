//! The agent's fatal errors and their messages.

use std::io;
use std::path::{Path, PathBuf};

/// An error that prevents the agent from starting or forces it to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    #[error("{0}")]
    Config(String),
    #[error("incompatible agent reconfiguration: {0}; drain the agent first, or use a new work directory")]
    Reconfigured(String),
    #[error("failed to {action} {}", path.display())]
    File { action: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is in use by another agent", .0.display())]
    InUse(PathBuf),
    #[error("{} is corrupt at byte {offset}: {reason}", path.display())]
    Corrupt { path: PathBuf, offset: u64, reason: String },
    #[error("{} is of format {found}, this build reads format {supported}", path.display())]
    UnknownFormat { path: PathBuf, found: u32, supported: u32 },
    #[error("failed to listen on {address}")]
    Listen { address: String, source: io::Error },
    #[error("failed to create the HTTP client")]
    Client(#[from] reqwest::Error),
    #[error("the checkpoint can no longer be written")]
    Checkpoint(#[source] Box<Error>),
    #[error("an agent component stopped unexpectedly: {0}")]
    ComponentStopped(&'static str),
}

impl Error {
    pub(crate) fn file(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self {
        let path = path.to_owned();
        move |source| Self::File { action, path, source }
    }
}
