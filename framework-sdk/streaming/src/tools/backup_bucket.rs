//! A prefix in S3 for the masters' backups, with the client and the credential rules of streams.

use std::io::{self, Read, Write};
use std::sync::Arc;

use tepui_job_file::section::Section;

use crate::language::job::{BUCKET_KEYS, BucketUse, JobError, Problem, read_bucket_access};
use crate::storage::backends::bucket::ObjectReader;
use crate::storage::{Bucket, Storage, StorageLocation};

/// The objects directly under a prefix. Calls block, use constant memory, and fail after retrying for some seconds.
#[derive(Debug)]
#[non_exhaustive]
pub struct BackupBucket {
    bucket: Arc<Bucket>,
    location: StorageLocation,
}

impl BackupBucket {
    /// `prefix` is a URI without its `s3://`, and `settings` are the S3 keys of a job file. Sends no request.
    ///
    /// # Errors
    /// If one of them is invalid.
    pub fn new(prefix: &str, settings: toml::Table) -> Result<Self, JobError> {
        let mut problems = Vec::new();
        let mut section = Section::root(settings, &[BUCKET_KEYS], &mut problems);
        let access = read_bucket_access(&mut section, prefix, BucketUse::Backup);
        section.finish();
        if !problems.is_empty() {
            let convert = |tepui_job_file::Problem { key, message }| Problem { key, message };
            return Err(JobError { problems: problems.into_iter().map(convert).collect() });
        }

        let bucket = access.client().clone();
        let location = StorageLocation {
            path: format!("s3://{prefix}").into(),
            storage: Storage::Bucket(bucket.clone()),
        };
        Ok(Self { bucket, location })
    }

    /// Returns the names of the objects.
    pub fn list(&self) -> io::Result<Vec<String>> {
        self.location.list().map_err(io::Error::other)
    }

    /// Atomically stores what `fill` writes.
    pub fn write(&self, name: &str, fill: impl FnOnce(&mut dyn Write) -> io::Result<()>) -> io::Result<()> {
        self.bucket.upload(&self.location.path.join(name), fill)
    }

    /// Opens an object.
    pub fn open(&self, name: &str) -> io::Result<Box<dyn Read>> {
        Ok(Box::new(ObjectReader::open(&self.bucket, &self.location.path.join(name))?))
    }

    /// Deletes an object, if it exists.
    pub fn remove(&self, name: &str) -> io::Result<()> {
        self.location.remove(&[name.to_owned()]).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Minio;

    #[test]
    fn an_upload_of_several_parts_appears_whole_or_not_at_all() {
        let Some(server) = Minio::start(false) else { return };
        let location = server.location("backups");
        let Storage::Bucket(bucket) = location.storage.clone() else { panic!("not a bucket") };
        let bucket = BackupBucket { bucket, location };

        let content = b"1234567".repeat(2_500_000);
        bucket.write("whole", |out| out.write_all(&content)).unwrap();
        bucket.write("torn", |out| out.write_all(&content).and(Err(io::Error::other("failed")))).unwrap_err();
        assert_eq!(bucket.list().unwrap(), ["whole"]);

        let mut read = Vec::new();
        bucket.open("whole").unwrap().read_to_end(&mut read).unwrap();
        assert!(read == content);

        bucket.remove("whole").unwrap();
        assert_eq!(bucket.list().unwrap(), [""; 0]);
    }
}
