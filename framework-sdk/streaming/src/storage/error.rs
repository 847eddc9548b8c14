//! The error of storage operations.

use std::io;
use std::path::{Path, PathBuf};

/// A failed file operation, with its path.
#[derive(Debug, thiserror::Error)]
pub enum FileFault {
    #[error("failed to {action} {}: {source}", path.display())]
    Io { action: &'static str, path: PathBuf, source: io::Error },
    #[error("{} is corrupt: {detail}", path.display())]
    Corrupt { path: PathBuf, detail: String },
    #[error(
        "committed output file {} is missing: it is neither published nor staged in {}; restore it, or \
         start from scratch with another `name` and an empty `sink.path` and `checkpoint.path`",
        path.display(), root.display()
    )]
    Lost { path: PathBuf, root: PathBuf },
}

impl FileFault {
    pub(crate) fn io(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| Self::Io { action, path, source }
    }

    pub(crate) fn corrupt(path: &Path, detail: impl Into<String>) -> Self {
        Self::Corrupt { path: path.to_owned(), detail: detail.into() }
    }

    /// Returns whether the file or directory does not exist.
    pub(crate) fn is_absent(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Returns whether a retry would fail in the same way.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Io { source, .. } => source.kind() == io::ErrorKind::Unsupported,
            Self::Corrupt { .. } | Self::Lost { .. } => true,
        }
    }
}
