//! Object reader: ranged reads of one version of an object.
//!
//! Every request after the first is conditional on the ETag, so the bytes of two versions are never mixed. A reader
//! holds one block. Blocks grow while it reads sequentially, so it downloads at most about twice what it uses.

use std::io::{self, BufRead, ErrorKind, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;

use super::Bucket;
use super::request::ObjectPart;

const MIN_BLOCK_BYTES: u64 = 64 << 10;
const MAX_BLOCK_BYTES: u64 = 4 << 20;

/// A version of an object, shared by its readers.
struct ObjectVersion {
    bucket: Arc<Bucket>,
    path: PathBuf,
    etag: String,
    size: u64,
    /// The first failed read.
    failure: OnceLock<(ErrorKind, String)>,
}

/// A position in an object. Reads fail with `NotFound` once the object is replaced or deleted.
#[derive(Clone)]
pub(crate) struct ObjectReader {
    version: Arc<ObjectVersion>,
    position: u64,
    /// Nothing is downloaded beyond this offset.
    end: u64,
    block: Bytes,
    block_start: u64,
    /// The size of all blocks, if they do not grow.
    fixed_block_bytes: Option<u64>,
}

impl ObjectReader {
    /// Opens the current version, and reads its first block.
    pub(crate) fn open(bucket: &Arc<Bucket>, path: &Path) -> io::Result<Self> {
        Self::open_with(bucket, path, MIN_BLOCK_BYTES)
    }

    fn open_with(bucket: &Arc<Bucket>, path: &Path, block_bytes: u64) -> io::Result<Self> {
        let first = bucket.with_retries(path, async move |client, key| {
            client.get_range(&key, 0..block_bytes, None).await
        })?;
        let Some(ObjectPart { etag, size, content: block }) = first else {
            return Err(io::Error::new(ErrorKind::NotFound, "no such object"));
        };

        let version = ObjectVersion {
            bucket: bucket.clone(),
            path: path.to_owned(),
            etag,
            size,
            failure: OnceLock::new(),
        };
        Ok(Self {
            version: Arc::new(version),
            position: 0,
            end: size,
            block,
            block_start: 0,
            fixed_block_bytes: None,
        })
    }

    pub(crate) fn size(&self) -> u64 {
        self.version.size
    }

    pub(crate) fn etag(&self) -> &str {
        &self.version.etag
    }

    /// Returns whether the key is known to still refer to this version.
    pub(crate) fn is_current(&self) -> bool {
        Self::open_with(&self.version.bucket, &self.version.path, 1)
            .is_ok_and(|now| now.etag() == self.etag())
    }

    /// Returns the first error of this reader or a clone, for decoders that report it as corrupt data.
    pub(crate) fn failure(&self) -> Option<io::Error> {
        self.version.failure.get().map(|(kind, message)| io::Error::new(*kind, message.clone()))
    }

    pub(crate) fn seek_to(&mut self, offset: u64) {
        self.position = offset;
    }

    /// Returns one of `count` readers that share the memory of one. It downloads nothing beyond `end`.
    pub(crate) fn split(&self, end: u64, count: usize) -> Self {
        let block_bytes = MAX_BLOCK_BYTES / count.max(1) as u64;
        Self { end: end.min(self.end), fixed_block_bytes: Some(block_bytes), ..self.clone() }
    }

    /// Downloads `range` with one request if it fits in a block. Later clones share it.
    pub(crate) fn prefetch(&mut self, range: Range<u64>) -> io::Result<()> {
        let bytes = range.end.min(self.end).saturating_sub(range.start);
        self.position = range.start;
        if (self.buffered().len() as u64) < bytes && bytes <= MAX_BLOCK_BYTES {
            self.fetch(bytes)?;
        }
        Ok(())
    }

    /// Appends the next `count` bytes, or all that remain, and returns their number.
    pub(crate) fn append_to(&mut self, buffer: &mut Vec<u8>, count: usize) -> io::Result<usize> {
        let mut missing = count;
        while missing > 0 && self.position < self.end {
            if self.buffered().is_empty() {
                self.fetch(missing as u64)?;
            }
            let taken = missing.min(self.buffered().len());
            buffer.extend_from_slice(&self.buffered()[..taken]);
            self.consume(taken);
            missing -= taken;
        }
        Ok(count - missing)
    }

    fn buffered(&self) -> &[u8] {
        let offset = self.position.checked_sub(self.block_start);
        offset.and_then(|offset| self.block.get(usize::try_from(offset).ok()?..)).unwrap_or_default()
    }

    /// Replaces the block by one at the position, of which the caller needs `wanted` bytes.
    fn fetch(&mut self, wanted: u64) -> io::Result<()> {
        let previous_bytes = std::mem::take(&mut self.block).len() as u64;
        let is_sequential = (self.block_start..=self.block_start + previous_bytes).contains(&self.position);
        let grown_bytes = if is_sequential { 2 * previous_bytes } else { 0 };
        let bytes = self.fixed_block_bytes.unwrap_or(grown_bytes.max(MIN_BLOCK_BYTES));
        let end = self.end.min(self.position + bytes.max(wanted).min(MAX_BLOCK_BYTES));

        self.block_start = self.position;
        self.block = self.version.download(self.position..end).inspect_err(|error| {
            self.version.failure.get_or_init(|| (error.kind(), error.to_string()));
        })?;
        Ok(())
    }
}

impl ObjectVersion {
    fn download(&self, range: Range<u64>) -> io::Result<Bytes> {
        let etag = self.etag.clone();
        let part = self.bucket.with_retries(&self.path, async move |client, key| {
            client.get_range(&key, range, Some(&etag)).await
        })?;
        part.filter(|part| part.size == self.size).map(|part| part.content).ok_or_else(|| {
            io::Error::new(ErrorKind::NotFound, "the object was replaced or deleted while it was read")
        })
    }
}

impl BufRead for ObjectReader {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.buffered().is_empty() && self.position < self.end {
            self.fetch(1)?;
        }
        Ok(self.buffered())
    }

    fn consume(&mut self, count: usize) {
        self.position += count as u64;
    }
}

impl Read for ObjectReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(buffer)?;
        self.consume(count);
        Ok(count)
    }
}
