//! Fingerprints: checksums of the part of a file that has been read. They cover the uncompressed content, so they
//! identify a file under any name and compression.

use std::io::{ErrorKind, Read};

use super::open_file::{OpenFile, open_content};
use crate::connectors::parquet::DIGEST_BYTES;
use crate::connectors::source::error::SourceError;
use crate::connectors::source::format::content::has_digests;
use crate::connectors::source::scan::ScanLimits;
use crate::language::job::Source;
use crate::storage::file_index::{Fingerprint, ReadContent};

/// Maximum length of [`ReadContent::tail`].
const TAIL_BYTES: usize = 4096;
/// Maximum length of [`ReadContent::opening`] beyond the head.
const OPENING_BYTES: u64 = 4096;
const BUFFER_BYTES: u64 = 64 << 10;

impl ReadContent {
    /// Returns the fingerprints of a file whose header has been read, given its first record.
    pub(super) fn new(header: Fingerprint, first_record: &[u8]) -> Self {
        Self { head: header.extend(first_record), opening: header, all: header, tail: Fingerprint::default() }
    }

    /// Computes the fingerprints of a file that has been read up to `offset`. Returns `None` if no record ends there.
    pub(super) fn compute(source: &Source, name: &str, offset: u64) -> Result<Option<Self>, SourceError> {
        let mut boundary = Vec::new();
        let content = open_content(source, name, offset.saturating_sub(1))?;
        content.take(2).read_to_end(&mut boundary).map_err(SourceError::io(name))?;

        let Some(head) = read_head(source, name)? else { return Ok(None) };
        let ends_record = if has_digests(source, name) {
            !boundary.is_empty()
        } else {
            matches!(boundary[..], [_] | [b'\n' | b'\r', _] | [_, b'\n' | b'\r'])
        };
        if !ends_record {
            return Ok(None);
        }

        let mut hasher = ContentHasher::open(source, name, 0)?;
        let opening = hasher.advance(offset.min(head.length() + OPENING_BYTES))?;
        Ok(Some(Self { head, opening, all: hasher.advance(offset)?, tail: Fingerprint::default() }))
    }

    /// Adds `next`, the byte after this content, to the head if it is the line ending that the only record lacked.
    /// Otherwise the longer file would not be recognized under another name.
    pub(super) fn complete_head(self, source: &Source, name: &str, next: u8) -> Result<Self, SourceError> {
        if self.head != self.all || !matches!(next, b'\r' | b'\n') {
            return Ok(self);
        }
        let head = self.head.extend(&[next]);
        Ok(if read_head(source, name)? == Some(head) { Self { head, ..self } } else { self })
    }

    /// Adds `bytes`, whose CRC-32 is `crc`.
    pub(super) fn extend(self, bytes: &[u8], crc: u32) -> Self {
        let tail = Fingerprint::default().extend(&bytes[bytes.len().saturating_sub(TAIL_BYTES)..]);
        let room = (self.head.length() + OPENING_BYTES).saturating_sub(self.all.length()) as usize;
        let opening = self.opening.extend(&bytes[..room.min(bytes.len())]);
        Self { head: self.head, opening, all: self.all.extend_with_crc(bytes, crc), tail }
    }

    /// Returns whether the file begins with all of this content.
    pub(super) fn matches(&self, source: &Source, name: &str) -> Result<bool, SourceError> {
        let mut hasher = ContentHasher::open(source, name, 0)?;
        Ok(hasher.reaches(self.head)? && hasher.reaches(self.all)?)
    }

    /// Like [`Self::matches`], but compares only the head and the tail.
    pub(super) fn matches_at_ends(&self, source: &Source, name: &str) -> Result<bool, SourceError> {
        Ok(ContentHasher::open(source, name, 0)?.reaches(self.head)?
            && ContentHasher::open(source, name, self.all.length() - self.tail.length())?
                .reaches(self.tail)?)
    }
}

/// Computes the fingerprints of ever longer parts of a file in one pass.
pub(super) struct ContentHasher<'a> {
    name: &'a str,
    content: Box<dyn Read + Send>,
    seen: Fingerprint,
}

impl<'a> ContentHasher<'a> {
    pub(super) fn open(source: &Source, name: &'a str, offset: u64) -> Result<Self, SourceError> {
        Ok(Self { name, content: open_content(source, name, offset)?, seen: Fingerprint::default() })
    }

    /// Returns the fingerprint of the first `length` bytes, or of all bytes if there are fewer.
    pub(super) fn advance(&mut self, length: u64) -> Result<Fingerprint, SourceError> {
        let missing = |seen: Fingerprint| length.saturating_sub(seen.length()).min(BUFFER_BYTES) as usize;
        let mut buffer = vec![0; missing(self.seen)];
        while self.seen.length() < length {
            match self.content.read(&mut buffer[..missing(self.seen)]) {
                Ok(0) => break,
                Ok(count) => self.seen = self.seen.extend(&buffer[..count]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(SourceError::io(self.name)(error)),
            }
        }
        Ok(self.seen)
    }

    pub(super) fn reaches(&mut self, expected: Fingerprint) -> Result<bool, SourceError> {
        Ok(self.advance(expected.length())? == expected)
    }
}

/// Returns the fingerprint of a file up to the end of its first record, or `None` if it has no record yet.
pub(super) fn read_head(source: &Source, name: &str) -> Result<Option<Fingerprint>, SourceError> {
    if has_digests(source, name) {
        let head = ContentHasher::open(source, name, 0)?.advance(DIGEST_BYTES)?;
        return Ok((head.length() > 0).then_some(head));
    }

    let mut file = OpenFile::open(source, name, source.finite)?;
    let first = file.read_records(0, ScanLimits { records: 1, bytes: 1 })?;
    Ok(first.ends.first().map(|end| file.header.extend(&first.data[..*end])))
}
