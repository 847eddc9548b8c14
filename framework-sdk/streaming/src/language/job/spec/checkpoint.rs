//! The `[checkpoint]` section of a job file: where state is stored. Parsing accesses neither the directory nor the
//! bucket.

use std::path::{Path, PathBuf};

use super::bucket::{BucketAccess, BucketUse, read_bucket_access};
use super::shared_client::SharedClient;
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::parse_local_path;

pub(crate) const CLUSTER_SCHEME: &str = "cluster://";
/// Hidden, so that a job that reads its own directory does not take it for input.
const LOCAL_DIR: &str = ".checkpoint";

/// Where state is stored: in the cluster, an S3 bucket, or a directory that every agent mounts at the same path.
#[derive(Clone, Debug)]
pub struct Checkpoint {
    /// The directory, `s3://bucket/prefix`, or `cluster://job` if the job file names no path.
    pub path: PathBuf,
    /// Number of keyed state shards, 1 to 32, each with its own base file. May change between driver generations.
    pub shards: usize,
    pub(crate) backend: CheckpointBackend,
    /// What replaces the cluster in a local run.
    pub(crate) local_dir: PathBuf,
}

/// The kind of storage that `checkpoint.path` names.
#[derive(Clone, Debug)]
pub(crate) enum CheckpointBackend {
    Directory,
    Bucket(BucketAccess),
    Cluster(SharedClient),
}

impl Checkpoint {
    pub(crate) fn read(section: &mut Section<'_>, job: &str) -> Self {
        let shards = usize::try_from(section.integer("shards", 8, 1, 32)).unwrap_or(1);
        let local_dir = Path::new(LOCAL_DIR).join(job);
        if !section.has("path") {
            let path = Path::new(CLUSTER_SCHEME).join(job);
            return Self {
                path,
                shards,
                backend: CheckpointBackend::Cluster(SharedClient::default()),
                local_dir,
            };
        }

        let text = section.text("path");
        let Some(rest) = text.strip_prefix("s3://") else {
            let path = parse_local_path(section, "path", &text, "local paths, file:// URIs and s3:// URIs");
            return Self { path, shards, backend: CheckpointBackend::Directory, local_dir };
        };
        let backend = CheckpointBackend::Bucket(read_bucket_access(section, rest, BucketUse::Checkpoint));
        Self { path: text.into(), shards, backend, local_dir }
    }

    /// Returns the local paths in this section, each with its job file key.
    pub(crate) fn paths(&self) -> Vec<(&'static str, &Path)> {
        if self.is_in_cluster() {
            return Vec::new();
        }
        let CheckpointBackend::Bucket(bucket) = &self.backend else {
            return vec![("checkpoint.path", &self.path)];
        };
        bucket.config.paths()
    }

    /// Returns whether the masters store the checkpoint, as they do if the job file names no path.
    pub fn is_in_cluster(&self) -> bool {
        matches!(self.backend, CheckpointBackend::Cluster(_))
    }
}
