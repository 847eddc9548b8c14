//! Stored files: the immutable files that masters replicate outside the Raft log.

use std::fmt;
use std::io::{self, Read};

use tepui_checkpoints::FileId;
use tepui_proto::artifact::{ArtifactHasher, ArtifactId};
use tepui_scheduler_core::Registry;

use crate::{artifacts, checkpoints};

const READ_BYTES: usize = 64 << 10;

/// Displays as the file's path in a master's work directory.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum StoredFile {
    Checkpoint(FileId),
    Artifact(ArtifactId),
}

impl StoredFile {
    pub(crate) const DIRECTORIES: [&str; 2] = [checkpoints::DIRECTORY, artifacts::DIRECTORY];

    /// Rejects any path that leads out of the two stores.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        match path.split_once('/')? {
            (checkpoints::DIRECTORY, name) => name.parse().ok().map(Self::Checkpoint),
            (artifacts::DIRECTORY, name) => ArtifactId::parse(name).map(Self::Artifact),
            _ => None,
        }
    }

    /// Reads `content` to its end, and fails unless it is intact.
    pub(crate) fn verify(&self, content: &mut dyn Read) -> io::Result<()> {
        match self {
            Self::Checkpoint(_) => tepui_checkpoints::verify_copy(content),
            Self::Artifact(id) if hash_artifact(content)? == *id => Ok(()),
            Self::Artifact(_) => {
                Err(io::Error::new(io::ErrorKind::InvalidData, "its SHA-256 does not match its name"))
            }
        }
    }
}

impl fmt::Display for StoredFile {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Checkpoint(id) => write!(out, "{}/{id}", checkpoints::DIRECTORY),
            Self::Artifact(id) => write!(out, "{}/{id}", artifacts::DIRECTORY),
        }
    }
}

fn hash_artifact(content: &mut dyn Read) -> io::Result<ArtifactId> {
    let mut hasher = ArtifactHasher::default();
    let mut buffer = vec![0; READ_BYTES];
    loop {
        match content.read(&mut buffer)? {
            0 => return Ok(hasher.finish()),
            length => hasher.update(&buffer[..length]),
        }
    }
}

/// Returns the names of the drivers whose checkpoints the masters keep.
pub(crate) fn find_checkpoint_owners(registry: &Registry) -> Vec<String> {
    let owners = registry
        .drivers
        .keys()
        .filter(|name| registry.register(name, tepui_checkpoints::REGISTER_KEY).is_some());
    owners.map(ToString::to_string).collect()
}
