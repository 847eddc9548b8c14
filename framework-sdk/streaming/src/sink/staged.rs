//! Streaming reader for staged output. The checksum is computed while reading, so the data is verified only after the
//! last chunk.

use std::io::Read;

use bytes::Bytes;
use ring::digest::{Context, SHA256};

use crate::files::{FileFault, hex};
use crate::place::{Opened, Place};
use crate::register::OutputFile;

const PIECE_BYTES: usize = 128 * 1024;

/// A staged file being read.
pub(super) struct Staged<'a> {
    folder: &'a Place,
    expected: &'a OutputFile,
    /// `None` while a blocking read is in progress.
    file: Option<Opened>,
    hash: Context,
    read: u64,
}

impl<'a> Staged<'a> {
    pub(super) async fn open(folder: &'a Place, expected: &'a OutputFile) -> Result<Self, FileFault> {
        let name = expected.staged.clone();
        let file = Some(folder.apart(move |folder| folder.open(&name)).await?);
        Ok(Self { folder, expected, file, hash: Context::new(&SHA256), read: 0 })
    }

    /// Returns the next chunk, or `None` after the last.
    ///
    /// # Errors
    /// If the file cannot be read or differs from what was committed. The caller must then discard all of it.
    pub(super) async fn next(&mut self) -> Result<Option<Bytes>, FileFault> {
        let path = self.folder.path.join(&self.expected.staged);
        let (mut file, failed) = (self.file.take(), FileFault::io("read", &path));
        let piece;
        (piece, self.file) = self
            .folder
            .apart(move |_| {
                let mut piece = Vec::with_capacity(PIECE_BYTES);
                if let Some(file) = &mut file {
                    file.take(PIECE_BYTES as u64).read_to_end(&mut piece).map_err(failed)?;
                }
                Ok((piece, file))
            })
            .await?;
        if !piece.is_empty() {
            self.read += piece.len() as u64;
            self.hash.update(&piece);
            return Ok(Some(piece.into()));
        }
        let hash = std::mem::replace(&mut self.hash, Context::new(&SHA256)).finish();
        if self.read != self.expected.bytes || hex(hash.as_ref()) != self.expected.sha256 {
            return Err(FileFault::corrupt(&path, "length or SHA-256 mismatch"));
        }
        Ok(None)
    }
}
