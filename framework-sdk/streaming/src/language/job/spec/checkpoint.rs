//! The `[checkpoint]` section of a job file: where state is stored. Parsing accesses neither the directory nor the
//! bucket.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::bucket::read_bucket_access;
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::parse_local_path;
use crate::language::job::{Job, SinkTarget};
use crate::storage::backends::bucket::BucketUse;
use crate::storage::backends::cluster::{ClusterStorage, OUTPUT_DIR, STATE_DIR};
use crate::storage::{Bucket, Storage, StorageLocation};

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
    pub(crate) storage: Storage,
    /// What replaces the cluster in a local run.
    pub(crate) local_dir: PathBuf,
}

impl Checkpoint {
    pub(crate) fn read(section: &mut Section<'_>, job: &str) -> Self {
        let shards = usize::try_from(section.integer("shards", 8, 1, 32)).unwrap_or(1);
        let local_dir = Path::new(LOCAL_DIR).join(job);
        if !section.has("path") {
            let path = Path::new(CLUSTER_SCHEME).join(job);
            return Self { path, shards, storage: Storage::Cluster(Arc::default()), local_dir };
        }

        let text = section.text("path");
        let Some(rest) = text.strip_prefix("s3://") else {
            let path = parse_local_path(section, "path", &text, "local paths, file:// URIs and s3:// URIs");
            return Self { path, shards, storage: Storage::Directory, local_dir };
        };
        let storage =
            Storage::Bucket(Arc::new(Bucket::new(read_bucket_access(section, rest, BucketUse::Checkpoint))));
        Self { path: text.into(), shards, storage, local_dir }
    }

    /// Returns the local paths in this section, each with its job file key.
    pub(crate) fn paths(&self) -> Vec<(&'static str, &Path)> {
        if self.is_in_cluster() {
            return Vec::new();
        }
        let Storage::Bucket(bucket) = &self.storage else { return vec![("checkpoint.path", &self.path)] };
        bucket.config.paths()
    }

    /// Returns whether the masters store the checkpoint, as they do if the job file names no path.
    pub fn is_in_cluster(&self) -> bool {
        self.cluster().is_some()
    }

    /// Returns the file that this process lacks to open a bucket with `credentials_secret`. Only tasks are given it.
    pub fn find_missing_secret(&self) -> Option<&Path> {
        self.storage.find_missing_secret()
    }

    pub(crate) fn cluster(&self) -> Option<&ClusterStorage> {
        if let Storage::Cluster(cluster) = &self.storage { Some(cluster) } else { None }
    }

    pub(crate) fn location(&self) -> StorageLocation {
        StorageLocation { path: self.path.clone(), storage: self.storage.clone() }
    }

    pub(crate) fn state_dir(&self) -> StorageLocation {
        self.location().join(STATE_DIR)
    }

    pub(crate) fn dead_letter_dir(&self) -> StorageLocation {
        self.location().join("dead-letters")
    }
}

impl Job {
    /// Returns the job as it runs without a cluster. If it has no `checkpoint.path`, it gets `.checkpoint/<name>`,
    /// relative to the directory given to [`Job::with_base`].
    pub fn for_local_run(&self) -> Self {
        let mut job = self.clone();
        if self.checkpoint.cluster().is_some_and(|cluster| !cluster.is_connected()) {
            job.checkpoint.path.clone_from(&self.checkpoint.local_dir);
            job.checkpoint.storage = Storage::Directory;
            if !matches!(job.sink.target, SinkTarget::Files) {
                job.sink.path = job.checkpoint.path.join(OUTPUT_DIR);
            }
        }
        job
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_secret_is_missing_outside_a_task() {
        let find = |access: &str| {
            let text = format!(
                "name = 'a'\nsource.kind = 'generator'\nsink.kind = 'stdout'\n[checkpoint]\npath = 's3://b/a'\n{access}"
            );
            Job::from_toml_str(&text).unwrap().checkpoint.find_missing_secret().map(Path::to_owned)
        };

        assert!(find("credentials_secret = 's3'").unwrap().ends_with(".tepui-secrets/s3"));
        assert_eq!(find("credentials_file = '/none'"), None);
    }
}
