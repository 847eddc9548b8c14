//! Storage locations of a job: resolves the paths of its source, sink and checkpoint to their backends.

use std::path::Path;
use std::sync::Arc;

use super::backends::cluster::{ClusterStorage, OUTPUT_DIR, STATE_DIR};
use super::{Bucket, Storage, StorageLocation};
use crate::language::job::{BucketAccess, BucketConfig, Checkpoint, CheckpointBackend, Directory, Job, Sink};

const STAGING_DIR: &str = ".staging";

impl Job {
    /// Returns the job as it runs without a cluster. If it has no `checkpoint.path`, it gets `.checkpoint/<name>`,
    /// relative to the directory given to [`Job::with_base`].
    pub fn for_local_run(&self) -> Self {
        let mut job = self.clone();
        if self.checkpoint.cluster().is_some_and(|cluster| !cluster.is_connected()) {
            job.checkpoint.path.clone_from(&self.checkpoint.local_dir);
            job.checkpoint.backend = CheckpointBackend::Directory;
            if !job.sink.writes_files() {
                job.sink.path = job.checkpoint.path.join(OUTPUT_DIR);
            }
        }
        job
    }

    /// Returns the directory of the file sink. Other sinks keep their files in the checkpoint.
    pub(crate) fn output_dir(&self) -> StorageLocation {
        if self.sink.writes_files() {
            self.sink.location()
        } else {
            self.checkpoint.location().join(OUTPUT_DIR)
        }
    }

    /// Returns where output waits for its commit.
    pub(crate) fn staging_dir(&self) -> StorageLocation {
        self.output_dir().join(STAGING_DIR)
    }
}

impl Checkpoint {
    /// Returns the file that this process lacks to open a bucket with `credentials_secret`. Only tasks are given it.
    pub fn find_missing_secret(&self) -> Option<&Path> {
        let CheckpointBackend::Bucket(bucket) = &self.backend else { return None };
        bucket.config.find_missing_secret()
    }

    pub(crate) fn cluster(&self) -> Option<&ClusterStorage> {
        let CheckpointBackend::Cluster(client) = &self.backend else { return None };
        Some(client.get_or_init(create_cluster_client).as_ref())
    }

    pub(crate) fn location(&self) -> StorageLocation {
        let storage = match &self.backend {
            CheckpointBackend::Directory => Storage::Directory,
            CheckpointBackend::Bucket(bucket) => Storage::Bucket(bucket.client().clone()),
            CheckpointBackend::Cluster(client) => {
                Storage::Cluster(client.get_or_init(create_cluster_client).clone())
            }
        };
        StorageLocation { path: self.path.clone(), storage }
    }

    pub(crate) fn state_dir(&self) -> StorageLocation {
        self.location().join(STATE_DIR)
    }

    pub(crate) fn dead_letter_dir(&self) -> StorageLocation {
        self.location().join("dead-letters")
    }
}

impl Directory {
    pub(crate) fn location(&self) -> StorageLocation {
        locate(&self.path, self.bucket.as_ref())
    }
}

impl Sink {
    /// Returns where the file sink writes.
    pub(crate) fn location(&self) -> StorageLocation {
        locate(&self.path, self.bucket.as_ref())
    }
}

impl BucketAccess {
    pub(crate) fn client(&self) -> &Arc<Bucket> {
        self.client.get_or_init(|| Arc::new(Bucket::new(self.config.clone())))
    }
}

impl BucketConfig {
    pub(super) fn find_missing_secret(&self) -> Option<&Path> {
        let file = self.credentials_file.as_deref()?;
        (self.has_secret && !file.exists()).then_some(file)
    }
}

fn create_cluster_client() -> Arc<ClusterStorage> {
    Arc::default()
}

fn locate(path: &Path, bucket: Option<&BucketAccess>) -> StorageLocation {
    let storage = bucket.map_or(Storage::Directory, |bucket| Storage::Bucket(bucket.client().clone()));
    StorageLocation { path: path.to_owned(), storage }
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
