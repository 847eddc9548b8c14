//! The `[checkpoint]` section of a job file: where state is stored. Parsing accesses neither the directory nor the
//! bucket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::bucket::read_bucket_access;
use super::source::Input;
use crate::job::parse::section::Section;
use crate::job::parse::validate::parse_local_path;
use crate::storage::bucket::BucketUse;
use crate::storage::{Bucket, Storage, StorageLocation};

/// Where state is stored: an S3 bucket, or a directory that every agent of the job mounts at the same path.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// The directory, or `s3://bucket/prefix`.
    pub path: PathBuf,
    /// Number of keyed state shards, 1 to 32, each with its own base file. May change between driver generations.
    pub shards: usize,
    pub(crate) storage: Storage,
}

impl Checkpoint {
    pub(crate) fn read(section: &mut Section<'_>, input: &Input) -> Self {
        let text = section.text("path");
        let shards = usize::try_from(section.integer("shards", 8, 1, 32)).unwrap_or(1);
        let Some(rest) = text.strip_prefix("s3://") else {
            let path = parse_local_path(section, "path", &text, "local paths, file:// URIs and s3:// URIs");
            return Self { path, shards, storage: Storage::Directory };
        };
        if matches!(input, Input::Received(_)) {
            section.report(
                "path",
                "must be a shared directory, not a bucket, for http and tcp sources: \
                 receivers discover each other through it",
            );
        }
        let storage =
            Storage::Bucket(Arc::new(Bucket::new(read_bucket_access(section, rest, BucketUse::Checkpoint))));
        Self { path: text.into(), shards, storage }
    }

    /// Returns the local paths in this section, each with its job file key.
    pub(crate) fn paths(&self) -> Vec<(&'static str, &Path)> {
        let Storage::Bucket(bucket) = &self.storage else { return vec![("checkpoint.path", &self.path)] };
        bucket.config.paths()
    }

    pub(crate) fn location(&self) -> StorageLocation {
        StorageLocation { path: self.path.clone(), storage: self.storage.clone() }
    }

    pub(crate) fn state_dir(&self) -> StorageLocation {
        self.location().join("state")
    }

    pub(crate) fn dead_letter_dir(&self) -> StorageLocation {
        self.location().join("dead-letters")
    }
}
