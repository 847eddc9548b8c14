//! Where some of a job's files lie: a folder, or what stands for one in a bucket. All calls block. Writing is `files.rs`'.

use std::fs::{self, File};
use std::io::{self, Cursor, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::bucket::Bucket;
use crate::files::{FileFault, remove_if_present};

/// A file that can be read to its end even if its name is removed.
pub(crate) type Opened = Box<dyn Read + Send>;

/// See the module.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    /// In a bucket `s3://bucket/prefix`, which is nothing for the file system.
    pub(crate) path: PathBuf,
    pub(crate) bucket: Option<Arc<Bucket>>,
}

impl Place {
    pub(crate) fn local(folder: &Path) -> Self {
        Self { path: folder.to_owned(), bucket: None }
    }

    pub(crate) fn below(&self, name: &str) -> Self {
        Self { path: self.path.join(name), bucket: self.bucket.clone() }
    }

    /// Opens a file. An object is fetched whole.
    pub(crate) fn open(&self, name: &str) -> Result<Opened, FileFault> {
        let path = self.path.join(name);
        let opened = match &self.bucket {
            Some(bucket) => bucket.get(&path).map(|content| Box::new(Cursor::new(content)) as Opened),
            None => File::open(&path).map(|file| Box::new(file) as Opened),
        };
        opened.map_err(FileFault::io("open", &path))
    }

    /// Returns the bytes of a file.
    pub(crate) fn length(&self, name: &str) -> Result<u64, FileFault> {
        let path = self.path.join(name);
        let length = match &self.bucket {
            Some(bucket) => bucket.length(&path),
            None => fs::metadata(&path).map(|found| found.len()),
        };
        length.map_err(FileFault::io("look for", &path))
    }

    /// Returns the names of what is right in it.
    pub(crate) fn names(&self) -> Result<Vec<String>, FileFault> {
        let name = |entry: io::Result<fs::DirEntry>| Ok(entry?.file_name().to_string_lossy().into_owned());
        let names = match &self.bucket {
            Some(bucket) => bucket.names(&self.path),
            None => fs::read_dir(&self.path).and_then(|entries| entries.map(name).collect()),
        };
        names.map_err(FileFault::io("read folder", &self.path))
    }

    /// Leaves a file without content.
    pub(crate) fn empty(&self, name: &str) -> Result<(), FileFault> {
        let path = self.path.join(name);
        let emptied = match &self.bucket {
            Some(bucket) => bucket.put(&path, b""),
            None => File::create(&path).map(drop),
        };
        emptied.map_err(FileFault::io("empty", &path))
    }

    /// Removes files; those that are gone already are fine.
    pub(crate) fn remove(&self, names: &[String]) -> Result<(), FileFault> {
        match &self.bucket {
            Some(bucket) => bucket.remove(&self.path, names).map_err(FileFault::io("remove in", &self.path)),
            None => names.iter().try_for_each(|name| remove_if_present(&self.path.join(name))),
        }
    }

    /// Does something here on a thread for blocking work, so that leases and connections go on beside it.
    pub(crate) async fn apart<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, FileFault> + Send + 'static,
    ) -> Result<T, FileFault> {
        let place = self.clone();
        let done = tokio::task::spawn_blocking(move || work(&place)).await;
        done.map_err(|error| FileFault::io("work in", &self.path)(error.into()))?
    }
}
