//! Reader for one input file: parses its header, and yields its uncompressed bytes from a known offset.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::path::Path;

use flate2::read::MultiGzDecoder;

use super::listing::InputFile;
use crate::source::error::SourceError;

/// Maximum size of a record or header.
pub(crate) const MAX_RECORD_BYTES: u64 = 1 << 20;

enum Decoder {
    Plain(File),
    Gzip(Box<MultiGzDecoder<BufReader<File>>>),
}

impl Read for Decoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        match self {
            Self::Plain(file) => file.read(buffer),
            Self::Gzip(decoder) => decoder.read(buffer),
        }
    }
}

/// An open file, positioned at `offset`.
pub(crate) struct OpenFile {
    pub(crate) name: String,
    pub(crate) gzip: bool,
    /// Column names; empty if the file has no complete header yet.
    pub(crate) header: Vec<String>,
    /// Offset of the first record.
    pub(crate) header_end: u64,
    pub(crate) offset: u64,
    decoder: Decoder,
    /// Bytes that were read ahead and pushed back. They are returned before the decoder's.
    read_ahead: Vec<u8>,
}

impl OpenFile {
    /// Opens the file and reads its header. `is_final` means that the file will not grow, so a last line without a
    /// newline is complete.
    pub(crate) fn open(dir: &Path, entry: &InputFile, is_final: bool) -> Result<Self, SourceError> {
        let file = File::open(dir.join(&entry.name)).map_err(SourceError::io(&entry.name))?;
        let decoder = if entry.gzip {
            Decoder::Gzip(Box::new(MultiGzDecoder::new(BufReader::with_capacity(64 << 10, file))))
        } else {
            Decoder::Plain(file)
        };
        let mut opened = Self {
            name: entry.name.clone(),
            gzip: entry.gzip,
            header: Vec::new(),
            header_end: 0,
            offset: 0,
            decoder,
            read_ahead: Vec::new(),
        };
        let mut header = csv::ByteRecord::new();
        let mut records = RecordReader::new(&mut opened, 0);
        let found = records.next(&mut header)?;
        let (end, data) = (records.end(), records.finish());
        let complete = found && (is_final || entry.gzip || is_complete(&data, 0, end));
        let keep = if complete { end } else { 0 };
        opened.push_back(&data, keep);
        if complete {
            opened.header = header.iter().map(|f| String::from_utf8_lossy(f).trim().to_owned()).collect();
            opened.header_end = keep as u64;
        }
        Ok(opened)
    }

    /// Moves forward to `offset`. An uncompressed file can also seek backward.
    pub(crate) fn seek_to(&mut self, offset: u64) -> Result<(), SourceError> {
        if let Decoder::Plain(file) = &mut self.decoder
            && offset != self.offset
        {
            file.seek(SeekFrom::Start(offset)).map_err(SourceError::io(&self.name))?;
            self.read_ahead.clear();
            self.offset = offset;
        }
        if offset < self.offset {
            let source =
                io::Error::new(io::ErrorKind::InvalidInput, "a compressed file cannot be read backwards");
            return Err(SourceError::Io { file: self.name.clone(), source });
        }
        let skip = offset - self.offset;
        let skipped =
            io::copy(&mut self.by_ref().take(skip), &mut io::sink()).map_err(SourceError::io(&self.name))?;
        if skipped != skip {
            let detail = format!("it ends at byte {}, before position {offset}", self.offset);
            return Err(SourceError::Changed { file: self.name.clone(), detail });
        }
        Ok(())
    }

    /// Returns whether to reuse this open file for `offset`. An uncompressed file is always reopened, because a longer
    /// one may have replaced it, as when a growing file is copied here repeatedly.
    pub(crate) fn can_reuse_at(&self, offset: u64) -> bool {
        self.gzip && offset >= self.offset
    }

    /// Pushes back everything after the first `keep` bytes of `data`, which was read from this file.
    fn push_back(&mut self, data: &[u8], keep: usize) {
        let rest = &data[keep..];
        self.offset -= rest.len() as u64;
        self.read_ahead.splice(0..0, rest.iter().copied());
    }
}

impl Read for OpenFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = if self.read_ahead.is_empty() {
            self.decoder.read(buffer)?
        } else {
            let count = buffer.len().min(self.read_ahead.len());
            buffer[..count].copy_from_slice(&self.read_ahead[..count]);
            self.read_ahead.drain(..count);
            count
        };
        self.offset += count as u64;
        Ok(count)
    }
}

/// Reader that records every byte read, so that read-ahead can be pushed back. The limit stops an unterminated record.
struct CapturingReader<'a> {
    file: &'a mut OpenFile,
    data: Vec<u8>,
    limit: usize,
}

impl Read for CapturingReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.data.len() >= self.limit {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "unterminated record"));
        }
        let count = self.file.read(buffer)?;
        self.data.extend_from_slice(&buffer[..count]);
        Ok(count)
    }
}

/// Reads CSV records from a file's current position and keeps their raw bytes.
pub(crate) struct RecordReader<'a> {
    name: String,
    base: u64,
    reader: csv::Reader<CapturingReader<'a>>,
    record_start: usize,
}

impl<'a> RecordReader<'a> {
    /// Creates a reader. The caller requests no more records once it has read `limit_bytes`.
    pub(crate) fn new(file: &'a mut OpenFile, limit_bytes: u64) -> Self {
        let (name, base) = (file.name.clone(), file.offset);
        let limit = usize::try_from(limit_bytes + 2 * MAX_RECORD_BYTES).unwrap_or(usize::MAX);
        let reader = csv::ReaderBuilder::new()
            .has_headers(false)
            .flexible(true)
            .buffer_capacity(32 << 10)
            .from_reader(CapturingReader { file, data: Vec::new(), limit });
        Self { name, base, reader, record_start: 0 }
    }

    /// Reads the next record. Returns `false` at the end of the file.
    pub(crate) fn next(&mut self, record: &mut csv::ByteRecord) -> Result<bool, SourceError> {
        self.record_start = self.end();
        let found = self.reader.read_byte_record(record).map_err(|error| SourceError::Io {
            file: self.name.clone(),
            source: match error.into_kind() {
                csv::ErrorKind::Io(source) => source,
                other => io::Error::new(io::ErrorKind::InvalidData, format!("{other:?}")),
            },
        })?;
        if (self.end() - self.record_start) as u64 > MAX_RECORD_BYTES {
            let offset = self.base + self.record_start as u64;
            return Err(SourceError::RecordTooLong {
                file: self.name.clone(),
                offset,
                limit: MAX_RECORD_BYTES,
            });
        }
        Ok(found)
    }

    /// Returns the number of bytes from the start to the end of the last record.
    pub(crate) fn end(&self) -> usize {
        usize::try_from(self.reader.position().byte()).unwrap_or(usize::MAX)
    }

    /// Returns all bytes read, including the read-ahead after the last record.
    pub(crate) fn finish(self) -> Vec<u8> {
        // Unwrapping the reader discards its buffer, but the captured bytes include it.
        self.reader.into_inner().data
    }
}

impl OpenFile {
    /// Pushes back the bytes after `keep` and returns those before it. `data` is what a [`RecordReader`] read from this
    /// file.
    pub(crate) fn keep(&mut self, mut data: Vec<u8>, keep: usize) -> Vec<u8> {
        self.push_back(&data, keep);
        data.truncate(keep);
        data
    }
}

/// Returns whether the record `data[start..end]` is complete: more data follows it, or it ends with a newline outside
/// quotes. The last record of a growing file may be partly written.
pub(crate) fn is_complete(data: &[u8], start: usize, end: usize) -> bool {
    if end < data.len() {
        return true;
    }
    let record = &data[start..end];
    if !matches!(record.last(), Some(b'\n' | b'\r')) {
        return false;
    }
    // Append a byte: if a quote is still open, the record absorbs it.
    let mut reader =
        csv::ReaderBuilder::new().has_headers(false).flexible(true).from_reader(record.chain(&b"x"[..]));
    let found = reader.read_byte_record(&mut csv::ByteRecord::new());
    found.is_ok() && reader.position().byte() <= record.len() as u64
}
