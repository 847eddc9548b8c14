//! File format of a copy: `TEPUICK1`, the content's length (8 bytes) and CRC-32C (4 bytes), both little-endian, and
//! the content. The CRC is inverted, because otherwise a header of zeros would describe an intact empty file.

use std::io::{self, Read};

const MAGIC: [u8; 8] = *b"TEPUICK1";
pub(crate) const HEADER_BYTES: u64 = 20;
const CHUNK_BYTES: u64 = 256 << 10;

/// Length and CRC-32C of a file's content.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    pub bytes: u64,
    pub crc32c: u32,
}

impl Checksum {
    pub fn of(content: &[u8]) -> Self {
        Self { bytes: content.len() as u64, crc32c: crc32c::crc32c(content) }
    }

    pub fn update(&mut self, chunk: &[u8]) {
        self.bytes += chunk.len() as u64;
        self.crc32c = crc32c::crc32c_append(self.crc32c, chunk);
    }

    pub(crate) fn to_header(self) -> Vec<u8> {
        [&MAGIC[..], &self.bytes.to_le_bytes(), &(!self.crc32c).to_le_bytes()].concat()
    }
}

/// Reads a copy to its end.
///
/// # Errors
/// `InvalidData` if it is corrupt.
pub fn verify_copy(file: impl Read) -> io::Result<()> {
    let mut decoder = CopyDecoder::new(file)?;
    while !decoder.is_verified {
        decoder.read_chunk()?;
    }
    Ok(())
}

/// Reads the content of a copy. The last chunk is returned only if all of it is intact.
pub(crate) struct CopyDecoder<R> {
    file: R,
    seen: Checksum,
    pub(crate) expected: Checksum,
    pub(crate) is_verified: bool,
}

impl<R: Read> CopyDecoder<R> {
    pub(crate) fn new(mut file: R) -> io::Result<Self> {
        if read_array(&mut file)? != MAGIC {
            return Err(corrupt("it is not a checkpoint file of format 1"));
        }

        let bytes = u64::from_le_bytes(read_array(&mut file)?);
        let crc32c = !u32::from_le_bytes(read_array(&mut file)?);
        Ok(Self { file, seen: Checksum::default(), expected: Checksum { bytes, crc32c }, is_verified: false })
    }

    /// Returns the next chunk. An empty file has one empty chunk.
    pub(crate) fn read_chunk(&mut self) -> io::Result<Vec<u8>> {
        let mut chunk = vec![0; (self.expected.bytes - self.seen.bytes).min(CHUNK_BYTES) as usize];
        fill(&mut self.file, &mut chunk)?;
        self.seen.update(&chunk);

        if self.seen.bytes == self.expected.bytes {
            let is_intact = self.seen == self.expected || mutant!("read_without_verifying");
            if !is_intact || self.file.read(&mut [0])? != 0 {
                return Err(corrupt("its content does not match its checksum"));
            }
            self.is_verified = true;
        }
        Ok(chunk)
    }
}

fn read_array<const N: usize>(file: &mut impl Read) -> io::Result<[u8; N]> {
    let mut array = [0; N];
    fill(file, &mut array)?;
    Ok(array)
}

fn fill(file: &mut impl Read, buffer: &mut [u8]) -> io::Result<()> {
    match file.read_exact(buffer) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Err(corrupt("it is truncated")),
        result => result,
    }
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}
