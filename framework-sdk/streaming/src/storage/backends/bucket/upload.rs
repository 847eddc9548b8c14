//! Multipart upload: writes an object of unknown size with one part in memory. It appears only when it is complete.

use std::io::{self, Write};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use object_store::MultipartId;
use object_store::multipart::{MultipartStore, PartId};
use tokio::time::timeout;

use super::error::BucketError;
use super::{Bucket, find_write_timeout, within_timeout};

/// S3 takes up to 10,000 parts, of at least 5 MiB each but the last.
const PART_BYTES: usize = 16 << 20;
/// A server may join the parts before it responds.
const COMPLETION_TIMEOUT: Duration = Duration::from_mins(10);

struct Upload<'a> {
    bucket: &'a Bucket,
    path: &'a Path,
    id: MultipartId,
    parts: Vec<PartId>,
    buffer: Vec<u8>,
}

impl Bucket {
    /// Stores what `fill` writes, unless that fails.
    pub(crate) fn upload(
        &self,
        path: &Path,
        fill: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let id = self.with_retries(path, async |client, key| {
            Ok(within_timeout(client.store.create_multipart(&key)).await??)
        })?;
        let mut upload = Upload { bucket: self, path, id: id.clone(), parts: Vec::new(), buffer: Vec::new() };

        let result = fill(&mut upload).and_then(|()| upload.complete());
        if result.is_err() {
            // If this fails too, the parts are left to the bucket's life cycle rules.
            drop(self.with_retries(path, async move |client, key| {
                Ok(within_timeout(client.store.abort_multipart(&key, &id)).await??)
            }));
        }
        result
    }
}

impl Upload<'_> {
    fn send_part(&mut self) -> io::Result<()> {
        let content = Bytes::from(std::mem::take(&mut self.buffer));
        let id = self.id.clone();
        let number = self.parts.len();
        let part = self.bucket.with_retries(self.path, async move |client, key| {
            let sent = timeout(
                find_write_timeout(&content),
                client.store.put_part(&key, &id, number, content.into()),
            );
            Ok(sent.await.map_err(|_| BucketError::SlowWrite)??)
        })?;
        self.parts.push(part);
        Ok(())
    }

    fn complete(mut self) -> io::Result<()> {
        self.send_part()?;

        let Self { bucket, path, id, parts, .. } = self;
        bucket.with_retries(path, async move |client, key| {
            let completed = timeout(COMPLETION_TIMEOUT, client.store.complete_multipart(&key, &id, parts));
            completed.await.map_err(|_| BucketError::SlowWrite)??;
            Ok(())
        })
    }
}

impl Write for Upload<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.buffer.len() == PART_BYTES {
            self.send_part()?;
        }

        let length = bytes.len().min(PART_BYTES - self.buffer.len());
        self.buffer.extend_from_slice(&bytes[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
