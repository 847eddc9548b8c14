//! Storage location for a job's files: a directory, or a prefix in an S3 bucket. Calls block. Writes are in `files.rs`.

use std::fs::{self, File};
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::bucket::Bucket;
use crate::files::{FileFault, remove_if_present};

/// An open file, which stays readable even if it is deleted.
pub(crate) type StoredFile = Box<dyn Read + Send>;

/// A directory, or a prefix in a bucket.
#[derive(Clone, Debug)]
pub(crate) struct StorageLocation {
    /// For a bucket this is `s3://bucket/prefix`, which must not be used as a file system path.
    pub(crate) path: PathBuf,
    pub(crate) bucket: Option<Arc<Bucket>>,
}

impl StorageLocation {
    pub(crate) fn local(dir: &Path) -> Self {
        Self { path: dir.to_owned(), bucket: None }
    }

    pub(crate) fn join(&self, name: &str) -> Self {
        Self { path: self.path.join(name), bucket: self.bucket.clone() }
    }

    /// Opens a file. An S3 object is downloaded in full.
    pub(crate) fn open(&self, name: &str) -> Result<StoredFile, FileFault> {
        let path = self.path.join(name);
        let opened = match &self.bucket {
            Some(bucket) => bucket.get(&path).map(|content| Box::new(Cursor::new(content)) as StoredFile),
            None => File::open(&path).map(|file| Box::new(file) as StoredFile),
        };
        opened.map_err(FileFault::io("open", &path))
    }

    /// Returns the size of a file in bytes.
    pub(crate) fn length(&self, name: &str) -> Result<u64, FileFault> {
        let path = self.path.join(name);
        let length = match &self.bucket {
            Some(bucket) => bucket.length(&path),
            None => fs::metadata(&path).map(|found| found.len()),
        };
        length.map_err(FileFault::io("stat", &path))
    }

    /// Returns the names of the direct children.
    pub(crate) fn list(&self) -> Result<Vec<String>, FileFault> {
        let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        let names = match &self.bucket {
            Some(bucket) => bucket.list(&self.path),
            None => fs::read_dir(&self.path).and_then(|entries| entries.map(name).collect()),
        };
        names.map_err(FileFault::io("read directory", &self.path))
    }

    /// Truncates a file to zero length.
    pub(crate) fn truncate(&self, name: &str) -> Result<(), FileFault> {
        let path = self.path.join(name);
        let truncated = match &self.bucket {
            Some(bucket) => bucket.put(&path, b""),
            None => File::create(&path).map(drop),
        };
        truncated.map_err(FileFault::io("truncate", &path))
    }

    /// Removes files, ignoring missing ones.
    pub(crate) fn remove(&self, names: &[String]) -> Result<(), FileFault> {
        match &self.bucket {
            Some(bucket) => {
                bucket.remove(&self.path, names).map_err(FileFault::io("remove files in", &self.path))
            }
            None => names.iter().try_for_each(|name| remove_if_present(&self.path.join(name))),
        }
    }

    /// Runs `work` on a blocking thread, so that it does not delay leases and connections.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, FileFault> + Send + 'static,
    ) -> Result<T, FileFault> {
        let location = self.clone();
        let result = tokio::task::spawn_blocking(move || work(&location)).await;
        result.map_err(|error| FileFault::io("access", &self.path)(error.into()))?
    }
}
