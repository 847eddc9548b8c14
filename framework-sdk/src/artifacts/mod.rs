//! Artifact client: uploads local files to the masters, from which agents fetch them into sandboxes.
//!
//! [`upload`] returns entries for `CommandInfo.uris`. The masters keep an artifact while an active driver names it, or
//! a framework has its [`label`], and for a grace period after that.

mod directory;
mod local_file;
mod transfer;

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
pub use tepui_proto::artifact::ArtifactId;
use tepui_proto::artifact::FRAMEWORK_LABEL;

pub use self::local_file::{LocalFile, check_names};
use crate::operator::{Client, OperatorError};
use crate::v1::{self, command_info::Uri};

/// If uploading takes longer than this, the earlier files are renewed at the end.
const RENEW_AFTER: Duration = Duration::from_secs(10);

/// Why a file cannot be sent to the agents.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ArtifactError {
    #[error("cannot read {}: {cause}", .path.display())]
    Read { path: PathBuf, cause: io::Error },
    #[error("{} is a directory; name each of its files, or an archive of it", .0.display())]
    Directory(PathBuf),
    #[error("{} is not a regular file; save its content to one first", .0.display())]
    NotRegularFile(PathBuf),
    #[error("{name:?} cannot be a file's name in the sandbox: {reason}; choose another with PATH#NAME")]
    Name { name: String, reason: &'static str },
    /// No leading master responded, or it rejected the credentials.
    #[error("find the masters for an upload")]
    Masters(#[from] OperatorError),
    #[error("the masters run release 0.1.0, which cannot store files; upgrade the masters and the agents")]
    Unsupported,
    #[error("the masters no longer have {0}")]
    Missing(String),
    #[error("failed to store {name} on a majority of the masters: {reason}")]
    NotStored { name: String, reason: String },
    #[error("cannot pack {} for the upload: {cause}", .path.display())]
    Pack { path: PathBuf, cause: io::Error },
}

/// Stores files on a majority of the masters, and returns their URIs in order. Content that is already stored is not
/// sent again. Without files, no master is contacted.
///
/// # Errors
/// If a file cannot be read, names conflict, a limit is exceeded, or no majority of the masters is available.
pub fn upload<'a>(
    client: &'a Client,
    files: &'a [LocalFile],
) -> BoxFuture<'a, Result<Vec<Uri>, ArtifactError>> {
    Box::pin(async move {
        check_names(files.iter().map(|file| file.name.as_str()))?;
        for file in files {
            transfer::check_size(client, &file.name, directory::measure(&file.path)).await?;
        }

        let start = Instant::now();
        let mut stored = Vec::new();
        for file in files {
            let (id, bytes) = file.hash().await?;
            transfer::store(client, id, &file.name, Some((file, bytes))).await?;
            stored.push((file, id, bytes));
        }

        if start.elapsed() > RENEW_AFTER {
            for &(file, id, bytes) in &stored {
                transfer::store(client, id, &file.name, Some((file, bytes))).await?;
            }
        }

        Ok(stored.into_iter().map(|(file, id, _)| file.to_uri(id)).collect())
    })
}

/// Refuses a large file or directory (`PATH` or `PATH#NAME`) that exceeds the masters' limit. Reads no content.
/// [`upload`] makes the same check, so this is for a caller that hashes its files earlier.
///
/// # Errors
/// If it is too large, or no master responds.
pub fn check_size<'a>(client: &'a Client, file: &'a str) -> BoxFuture<'a, Result<(), ArtifactError>> {
    let (path, _) = local_file::split_name(file);
    Box::pin(transfer::check_size(client, file, directory::measure(path)))
}

/// Confirms that a majority of the masters has the artifacts among `uris`, and restarts their grace period. Call it
/// before submitting URIs that nothing has referred to for a while.
///
/// # Errors
/// [`ArtifactError::Missing`] if one must be uploaded again.
pub fn renew<'a>(client: &'a Client, uris: &'a [Uri]) -> BoxFuture<'a, Result<(), ArtifactError>> {
    Box::pin(async move {
        for uri in uris {
            if let Some(id) = ArtifactId::from_uri(uri.value()) {
                transfer::store(client, id, uri.output_file.as_deref().unwrap_or(uri.value()), None).await?;
            }
        }
        Ok(())
    })
}

/// Returns the label for `FrameworkInfo.labels` that keeps an artifact for as long as the framework exists.
pub fn label(uri: &Uri) -> v1::Label {
    v1::Label { key: Some(FRAMEWORK_LABEL.to_owned()), value: uri.value.clone() }
}
