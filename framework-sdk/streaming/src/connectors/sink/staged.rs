//! Streaming reader for staged output. The checksum is computed while reading, so the data is verified only after the
//! last chunk.

use std::io::Read;

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::storage::register::OutputFile;
use crate::storage::{FileFault, StorageLocation, StoredFile};

const CHUNK_BYTES: usize = 128 * 1024;

/// A staged file being read.
pub(super) struct StagedReader<'a> {
    dir: &'a StorageLocation,
    expected: &'a OutputFile,
    /// `None` while a blocking read is in progress.
    file: Option<StoredFile>,
    hash: Context,
    bytes_read: u64,
}

impl<'a> StagedReader<'a> {
    pub(super) async fn open(dir: &'a StorageLocation, expected: &'a OutputFile) -> Result<Self, FileFault> {
        let file = Some(dir.access_file(&expected.staged, |dir, name| dir.open(name)).await?);
        Ok(Self { dir, expected, file, hash: Context::new(&SHA256), bytes_read: 0 })
    }

    /// Returns the next chunk, or `None` after the last.
    ///
    /// # Errors
    /// If the file cannot be read or differs from what was committed. The caller must then discard all of it.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, FileFault> {
        let path = self.dir.path.join(&self.expected.staged);
        let mut file = self.file.take();
        let failed = FileFault::io("read", &path);
        let (chunk, file) = self
            .dir
            .access_file(&self.expected.staged, move |_, _| {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES);
                if let Some(file) = &mut file {
                    file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk).map_err(failed)?;
                }
                Ok((chunk, file))
            })
            .await?;
        self.file = file;

        if !chunk.is_empty() {
            self.bytes_read += chunk.len() as u64;
            self.hash.update(&chunk);
            return Ok(Some(chunk.into()));
        }

        let hash = std::mem::replace(&mut self.hash, Context::new(&SHA256)).finish();
        if self.bytes_read != self.expected.bytes || hex::encode(hash) != self.expected.sha256 {
            return Err(FileFault::corrupt(&path, "length or SHA-256 mismatch"));
        }
        Ok(None)
    }
}
