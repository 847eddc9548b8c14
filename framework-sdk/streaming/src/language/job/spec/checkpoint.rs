//! The `[checkpoint]` section of a job file: where state is stored. Parsing accesses neither the directory nor the
//! bucket.

use std::path::{Path, PathBuf};
use std::time::Duration;

use tepui_job_file::keys::{Key, KeyGroup};

use super::bucket::{BUCKET_KEYS, BucketAccess, BucketUse, read_files_path};
use super::shared_client::SharedClient;
use crate::language::job::parse::section::Section;

pub(crate) const CLUSTER_SCHEME: &str = "cluster://";
/// Hidden, so that a job that reads its own directory does not take it for input.
const LOCAL_DIR: &str = ".checkpoint";

pub(crate) const KEYS: KeyGroup = KeyGroup {
    reference: "checkpoint",
    keys: &[
        Key::path("path")
            .default_note("[in the cluster](../streaming/checkpoints.md)")
            .about("Shared directory, or [`s3://bucket/prefix`](../streaming/operations.md#state-in-s3)"),
        Key::integer("shards", 1, 32).default("8").about("Shards of keyed state, {min} to {max}"),
        Key::duration("dead_letter_retention", Duration::from_secs(1), Duration::from_hours(3650 * 24))
            .about("Delete dead letters after this long, {min} to {max}"),
        // The default is a sixteenth of the masters' default bound for one job.
        Key::bytes("max_waiting_size", 0, 4 << 30).default("256MiB").about(
            "Rows that wait for a rolled file have a \
             [copy in the cluster](../streaming/file-output.md#backups) up to this size, {min} to {max}",
        ),
    ],
    includes: &[BUCKET_KEYS],
};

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
    /// Up to this size, the rows that wait for a rolled file have a copy in the cluster.
    pub(crate) max_waiting_bytes: u64,
    pub(crate) dead_letter_retention: Option<Duration>,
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
        let shards = usize::try_from(section.integer("shards")).unwrap_or(1);
        let max_waiting_bytes = section.bytes("max_waiting_size");
        let dead_letter_retention = section.optional_duration("dead_letter_retention");
        let local_dir = Path::new(LOCAL_DIR).join(job);
        let (path, backend) = read_backend(section, job);
        Self { path, shards, backend, local_dir, max_waiting_bytes, dead_letter_retention }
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

fn read_backend(section: &mut Section<'_>, job: &str) -> (PathBuf, CheckpointBackend) {
    if !section.has("path") {
        return (Path::new(CLUSTER_SCHEME).join(job), CheckpointBackend::Cluster(SharedClient::default()));
    }

    let (path, bucket) = read_files_path(section, BucketUse::Checkpoint);
    (path, bucket.map_or(CheckpointBackend::Directory, CheckpointBackend::Bucket))
}
