//! Spools: the files in which rows wait for their output file.
//!
//! A spool is a sequence of *chunks*, each with rows of one partition. A row is its values, encoded with postcard.
//! Chunks are read one at a time, so each has its own CRC-32. The spool of a slot starts with a header that lists its
//! chunks: `TPW1`, the length and CRC-32 of the rest as little-endian `u32`s, and a [`SpoolHeader`]. A spool that the
//! driver has merged needs none.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::partition::{OVERLONG, Partitioner};
use crate::language::value::Value;
use crate::storage::{FileFault, FileRef, Storage, StorageLocation, read_verified};

const MAGIC: &[u8; 4] = b"TPW1";
const PREFIX_BYTES: u64 = 12;
/// A chunk ends with the row that reaches this size.
pub(super) const CHUNK_BYTES: usize = 1 << 20;
/// Spools in S3 are downloaded whole up to this total, since they may hold many small chunks.
const MAX_CACHED_BYTES: u64 = 16 << 20;

/// Consecutive rows of one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chunk {
    pub(super) offset: u64,
    pub(super) bytes: u64,
    pub(super) rows: u64,
    pub(super) crc: u32,
}

impl Chunk {
    pub(super) fn new(offset: u64, content: &[u8], rows: u64) -> Self {
        Self { offset, bytes: content.len() as u64, rows, crc: crc32fast::hash(content) }
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct SpoolHeader {
    pub(super) empty_values: u64,
    /// Each with its partition. As stored, offsets count from the end of the header.
    pub(super) chunks: Vec<(String, Chunk)>,
}

/// The rows of a spool that is not written yet.
#[derive(Debug, Default)]
pub(crate) struct SpoolBuffer {
    /// The content and the number of rows of each chunk.
    partitions: BTreeMap<String, Vec<(Vec<u8>, u64)>>,
    /// The partition of the last row. The buffer is reused.
    path: String,
    bytes: usize,
    empty_values: u64,
}

impl SpoolBuffer {
    pub(crate) fn push(&mut self, partitioner: &Partitioner, row: &[Value]) {
        self.empty_values += partitioner.write_path(row, &mut self.path);
        let chunks = match self.partitions.get_mut(&self.path) {
            Some(chunks) => chunks,
            None => {
                self.bytes += self.path.len() + size_of::<(String, Chunk)>();
                self.partitions.entry(self.path.clone()).or_default()
            }
        };

        if chunks.last().is_none_or(|(content, _)| content.len() >= CHUNK_BYTES) {
            chunks.push(Default::default());
        }
        let Some((content, rows)) = chunks.last_mut() else { return };
        let start = content.len();
        for value in row {
            postcard::to_extend(value, &mut *content).expect("a value always serializes into memory");
        }
        *rows += 1;
        self.bytes += content.len() - start;
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut header = SpoolHeader { empty_values: self.empty_values, chunks: Vec::new() };
        let mut offset = 0;
        for (partition, chunks) in &self.partitions {
            for (content, rows) in chunks {
                header.chunks.push((partition.clone(), Chunk::new(offset, content, *rows)));
                offset += content.len() as u64;
            }
        }
        let header = postcard::to_vec(&header).expect("plain data always serializes");

        let mut spool = Vec::with_capacity(PREFIX_BYTES as usize + header.len() + offset as usize);
        spool.extend_from_slice(MAGIC);
        spool.extend_from_slice(&(header.len() as u32).to_le_bytes());
        spool.extend_from_slice(&crc32fast::hash(&header).to_le_bytes());
        spool.extend_from_slice(&header);
        for (content, _) in self.partitions.values().flatten() {
            spool.extend_from_slice(content);
        }
        spool
    }
}

/// Reads and verifies parts of spools.
pub(super) struct SpoolReader {
    dir: StorageLocation,
    cache: BTreeMap<String, Vec<u8>>,
    cached_bytes: u64,
}

impl SpoolReader {
    pub(super) fn new(dir: StorageLocation) -> Self {
        Self { dir, cache: BTreeMap::new(), cached_bytes: 0 }
    }

    pub(super) fn read_header(&mut self, spool: &FileRef) -> Result<SpoolHeader, FileFault> {
        let prefix = self.read_range(spool, 0..PREFIX_BYTES)?;
        let [magic, bytes, crc] = prefix.as_chunks::<4>().0 else {
            return Err(self.corrupt(spool, "no header"));
        };
        if magic != MAGIC {
            return Err(self.corrupt(spool, "wrong magic number"));
        }

        let bytes = u64::from(u32::from_le_bytes(*bytes));
        let content = self.read_chunk(
            spool,
            &Chunk { offset: PREFIX_BYTES, bytes, rows: 0, crc: u32::from_le_bytes(*crc) },
        )?;
        let mut header: SpoolHeader = postcard::from_bytes(&content)
            .map_err(|error| self.corrupt(spool, &format!("invalid header: {error:?}")))?;
        for (_, chunk) in &mut header.chunks {
            chunk.offset = chunk.offset.saturating_add(PREFIX_BYTES + bytes);
        }
        Ok(header)
    }

    pub(super) fn read_chunk(&mut self, spool: &FileRef, chunk: &Chunk) -> Result<Vec<u8>, FileFault> {
        let content = self.read_range(spool, chunk.offset..chunk.offset.saturating_add(chunk.bytes))?;
        if crc32fast::hash(&content) != chunk.crc {
            return Err(self.corrupt(spool, "CRC-32 mismatch"));
        }
        Ok(content)
    }

    pub(super) fn read_rows(
        &mut self,
        spool: &FileRef,
        chunk: &Chunk,
        width: usize,
    ) -> Result<Vec<Vec<Value>>, FileFault> {
        let content = self.read_chunk(spool, chunk)?;
        let is_wanted = vec![true; width];
        let mut rest = content.as_slice();
        let mut rows = Vec::new();
        while !rest.is_empty() {
            let mut row = Vec::new();
            rest = take_row(rest, &is_wanted, &mut row).ok_or_else(|| self.corrupt(spool, "invalid row"))?;
            rows.push(row);
        }
        Ok(rows)
    }

    pub(super) fn corrupt(&self, spool: &FileRef, detail: &str) -> FileFault {
        FileFault::corrupt(&self.dir.path.join(&spool.name), detail)
    }

    fn read_range(&mut self, spool: &FileRef, range: Range<u64>) -> Result<Vec<u8>, FileFault> {
        if range.is_empty() || range.end > spool.bytes {
            return Err(self.corrupt(spool, "a chunk is outside the file"));
        }

        let fits = self.cached_bytes + spool.bytes <= MAX_CACHED_BYTES;
        if fits && !self.dir.is_directory() && !self.cache.contains_key(&spool.name) {
            self.cache.insert(spool.name.clone(), read_verified(&self.dir, spool)?);
            self.cached_bytes += spool.bytes;
        }
        if let Some(content) = self.cache.get(&spool.name) {
            return Ok(content[range.start as usize..range.end as usize].to_vec());
        }

        let path = self.dir.path.join(&spool.name);
        let mut content = Vec::new();
        let read = match &self.dir.storage {
            Storage::Bucket(bucket) => bucket.read_range(&path, range).map(|part| content = part.into()),
            _ => {
                content.resize((range.end - range.start) as usize, 0);
                self.dir
                    .open_input(&spool.name)
                    .and_then(|mut file| file.read_exact_at(&mut content, range.start))
            }
        };
        match read {
            Ok(()) => Ok(content),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                Err(self.corrupt(spool, "it is truncated"))
            }
            Err(error) => Err(FileFault::io("read", &path)(error)),
        }
    }
}

/// Sets `row` to the wanted columns of the first row of `content`, and returns what follows that.
pub(super) fn take_row<'c>(
    mut content: &'c [u8],
    is_wanted: &[bool],
    row: &mut Vec<Value>,
) -> Option<&'c [u8]> {
    row.clear();
    for is_wanted in is_wanted {
        let (value, rest) = postcard::take_from_bytes::<Value>(content).ok()?;
        content = rest;
        if *is_wanted {
            row.push(value);
        }
    }
    Some(content)
}

pub(crate) fn read_first_rows(
    dir: &StorageLocation,
    spool: &FileRef,
    width: usize,
    max_rows: usize,
) -> Result<Vec<Vec<Value>>, FileFault> {
    let mut reader = SpoolReader::new(dir.clone());
    let mut rows = Vec::new();
    for (partition, chunk) in reader.read_header(spool)?.chunks {
        if rows.len() < max_rows && partition != OVERLONG {
            rows.extend(reader.read_rows(spool, &chunk, width)?);
        }
    }
    rows.truncate(max_rows);
    Ok(rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::Disk;
    use crate::testing::Minio;

    #[test]
    fn a_spool_beyond_the_cache_is_read_from_a_bucket_in_ranges() {
        let Some(server) = Minio::start(false) else { return };
        let dir = server.location("spools");
        let spool = Disk::VOLATILE.write_new(&dir, "a", b"0123456789").unwrap();
        let mut reader = SpoolReader { cached_bytes: MAX_CACHED_BYTES, ..SpoolReader::new(dir.clone()) };

        let chunk = Chunk::new(7, b"789", 1);
        assert_eq!(reader.read_chunk(&spool, &chunk).unwrap(), b"789");
        assert!(matches!(
            reader.read_chunk(&spool, &Chunk::new(6, b"789", 1)),
            Err(FileFault::Corrupt { .. })
        ));
        dir.remove(std::slice::from_ref(&spool.name)).unwrap();
        assert!(reader.read_chunk(&spool, &chunk).unwrap_err().is_absent());
    }
}
