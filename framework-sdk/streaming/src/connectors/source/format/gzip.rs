//! Gzip reader with access points: places at which another reader of the same file can begin to inflate.
//!
//! A deflate block depends only on the 32 KiB of content before it. The driver inflates all of a file anyway, and notes
//! that window at some block boundaries. An executor then inflates only its own ranges. This is zlib's `zran` example,
//! except that the safe interface of `zlib-rs` neither reports nor accepts the bit at which a block begins. So the
//! executor tries all eight, each after a preface that ends at that bit.

use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, ErrorKind, Read};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zlib_rs::{Inflate, InflateFlush, Status};

use super::content::READ_BYTES;
use crate::storage::InputFile;
use crate::storage::file_index::Fingerprint;

const WINDOW_BITS: u8 = 15;
const WINDOW_BYTES: usize = 1 << WINDOW_BITS;
/// Added to the window bits, it makes zlib expect the header and trailer of gzip.
const GZIP_FRAMING: u8 = 16;
const TRAILER_BYTES: usize = 8;
/// Minimum content between two access points.
const MIN_SPACING_BYTES: u64 = 256 << 10;
/// The spacing grows to this fraction of the content that the points cover, which bounds their number.
const SPACING_DIVISOR: u64 = 32;
/// The content after an access point that identifies its first bit.
const PROBE_BYTES: usize = 32;
/// Compressed bytes that hold the largest header of a block, and the probe.
const PROBE_INPUT_BYTES: usize = 1024;

/// The start of a deflate block. It is a hint: what is read from it must be verified.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AccessPoint {
    /// Offset in the content.
    pub(crate) offset: u64,
    /// Offset in the file. The block begins up to seven bits earlier.
    file_offset: u64,
    /// The content before the block.
    #[serde(with = "base64_bytes")]
    window: Bytes,
    /// Covers the first content of the block.
    probe: Fingerprint,
}

impl AccessPoint {
    /// Returns an inflater that has read the `bits` highest bits of `byte` as the start of the block.
    fn create_inflater(&self, byte: u8, bits: u32) -> Option<Inflate> {
        // The preface is a block with the fixed codes: three bits of header, the literal 255 as nine ones each time,
        // and seven zeros that end it.
        let literal_bits = 9 * ((14 - bits) % 8);
        let preface_bits = 3 + literal_bits + 7;
        let preface = 0b010 | (((1_u128 << literal_bits) - 1) << 3);
        let input = preface | ((u128::from(byte) >> (8 - bits)) << preface_bits);
        let input = &input.to_le_bytes()[..(preface_bits + bits) as usize / 8];

        let mut inflater = Inflate::new(false, WINDOW_BITS);
        inflater.decompress(input, &mut [0; 16], InflateFlush::NoFlush).ok()?;
        // The window displaces the literals.
        inflater.set_dictionary(&self.window).ok()?;
        Some(inflater)
    }

    /// Returns an inflater that continues at `file_offset`. `input` is the file from the byte before that.
    fn find_inflater(&self, input: &[u8]) -> Option<Inflate> {
        let (byte, rest) = input.split_first()?;
        let yields_probe = |mut inflater: Inflate| {
            let mut content = [0; PROBE_BYTES];
            inflater.decompress(rest, &mut content, InflateFlush::NoFlush).is_ok()
                && Fingerprint::of(&content) == self.probe
        };
        let bits = (0..8).find(|bits| self.create_inflater(*byte, *bits).is_some_and(yields_probe))?;
        self.create_inflater(*byte, bits)
    }
}

/// Collects access points while a file is inflated.
struct AccessPointRecorder {
    points: Vec<AccessPoint>,
    /// Of the points up to this offset, only the last is needed.
    start: u64,
    /// The next point is the first boundary from this offset on.
    next_offset: u64,
    /// The file offset of the block boundary at which the inflater has just stopped.
    boundary: Option<u64>,
    /// The latest content.
    history: Vec<u8>,
}

impl AccessPointRecorder {
    /// Takes the content from `offset` on that one call of the inflater has produced.
    fn add_content(&mut self, offset: u64, content: &[u8]) {
        // No content follows the last block of a member, so its end does not become a point.
        if let Some(file_offset) = self.boundary.take()
            && let Some(probe) = content.get(..PROBE_BYTES)
        {
            if offset <= self.start {
                self.points.clear();
            }
            let window = Bytes::copy_from_slice(last_window(&self.history));
            self.points.push(AccessPoint { offset, file_offset, window, probe: Fingerprint::of(probe) });
            self.next_offset =
                offset + MIN_SPACING_BYTES.max(offset.saturating_sub(self.start) / SPACING_DIVISOR);
        }

        if self.history.len() > 2 * WINDOW_BYTES {
            self.history.drain(..self.history.len() - WINDOW_BYTES);
        }
        self.history.extend_from_slice(last_window(content));
    }
}

fn last_window(content: &[u8]) -> &[u8] {
    &content[content.len().saturating_sub(WINDOW_BYTES)..]
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum MemberState {
    /// The inflater has the member from its header on, and verifies its trailer.
    Whole,
    /// The inflater began at an access point, and stops before the trailer.
    Entered,
    /// This many bytes of the trailer are left. Another member may follow.
    Ended(usize),
}

/// Inflates all members of a gzip file.
pub(crate) struct GzipReader {
    input: BufReader<InputFile>,
    /// Offset in the file of the next byte of `input`.
    file_offset: u64,
    inflater: Inflate,
    state: MemberState,
    /// Offset in the content of the inflater's next byte.
    offset: u64,
    /// Content that was read and put back.
    unread: VecDeque<u8>,
    recorder: Option<AccessPointRecorder>,
    pub(crate) has_jumped: bool,
}

impl GzipReader {
    pub(super) fn new(file: InputFile) -> Self {
        Self {
            input: BufReader::with_capacity(READ_BYTES, file),
            file_offset: 0,
            inflater: Inflate::new(true, WINDOW_BITS + GZIP_FRAMING),
            state: MemberState::Whole,
            offset: 0,
            unread: VecDeque::new(),
            recorder: None,
            has_jumped: false,
        }
    }

    /// Puts back the content that was read last.
    pub(super) fn unread(&mut self, content: Vec<u8>) {
        self.unread = content.into();
    }

    /// Returns the size of the content that has been inflated or skipped.
    pub(super) fn inflated_bytes(&self) -> u64 {
        self.offset
    }

    /// Collects the access points for the content from `start` on, and drops those that only earlier content needs.
    pub(crate) fn record_access_points(&mut self, start: u64) {
        let recorder = self.recorder.get_or_insert_with(|| AccessPointRecorder {
            points: Vec::new(),
            start,
            next_offset: self.offset + MIN_SPACING_BYTES,
            boundary: None,
            history: Vec::new(),
        });

        recorder.start = start;
        let earlier = recorder.points.partition_point(|point| point.offset <= start);
        recorder.points.drain(..earlier.saturating_sub(1));
    }

    /// Returns the collected access points, in the order of their offsets.
    pub(crate) fn access_points(&self) -> &[AccessPoint] {
        self.recorder.as_ref().map_or(&[], |recorder| &recorder.points)
    }

    /// Moves to `point`. Returns `false`, and stays where it is, if the file has no such block.
    pub(crate) fn jump(&mut self, point: &AccessPoint) -> io::Result<bool> {
        let mut input = Vec::with_capacity(PROBE_INPUT_BYTES);
        self.seek_input(point.file_offset.saturating_sub(1))?;
        self.input.get_mut().append_to(&mut input, PROBE_INPUT_BYTES)?;

        let inflater = point.find_inflater(&input);
        let has_moved = inflater.is_some();
        if let Some(inflater) = inflater {
            self.inflater = inflater;
            self.state = MemberState::Entered;
            self.file_offset = point.file_offset;
            self.offset = point.offset;
            self.unread.clear();
            self.recorder = None;
            self.has_jumped = true;
        }

        self.seek_input(self.file_offset)?;
        Ok(has_moved)
    }

    fn seek_input(&mut self, file_offset: u64) -> io::Result<()> {
        self.input.consume(self.input.buffer().len());
        self.input.get_mut().seek_to(file_offset)
    }

    /// Moves past the end of a member. Returns `false` if the file ends there.
    fn find_member(&mut self) -> io::Result<bool> {
        while let MemberState::Ended(trailer_bytes) = self.state {
            let available = fill_input(&mut self.input)?.len();
            match (trailer_bytes, available) {
                (0, 0) => return Ok(false),
                (_, 0) => return Err(ErrorKind::UnexpectedEof.into()),
                (0, _) => {
                    self.inflater = Inflate::new(true, WINDOW_BITS + GZIP_FRAMING);
                    self.state = MemberState::Whole;
                }
                _ => {
                    let skipped = trailer_bytes.min(available);
                    self.input.consume(skipped);
                    self.file_offset += skipped as u64;
                    self.state = MemberState::Ended(trailer_bytes - skipped);
                }
            }
        }
        Ok(true)
    }

    /// Calls the inflater once, and returns the size of the content, which may be 0 anywhere in the file.
    fn inflate(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wants_point = self.recorder.as_ref().is_some_and(|recorder| self.offset >= recorder.next_offset);
        let flush = if wants_point { InflateFlush::Block } else { InflateFlush::NoFlush };

        let input = fill_input(&mut self.input)?;
        let available = input.len();
        let read_before = self.inflater.total_in();
        let written_before = self.inflater.total_out();
        let status = self.inflater.decompress(input, buffer, flush);
        let read = (self.inflater.total_in() - read_before) as usize;
        let written = (self.inflater.total_out() - written_before) as usize;
        self.input.consume(read);
        self.file_offset += read as u64;

        if let Some(recorder) = &mut self.recorder {
            recorder.add_content(self.offset, &buffer[..written]);
            // With input and room left, only the end of a block stops the inflater.
            if wants_point && status.is_ok() && read < available && written < buffer.len() {
                recorder.boundary = Some(self.file_offset);
            }
        }
        self.offset += written as u64;

        match status {
            Ok(Status::StreamEnd) => {
                let trailer_bytes = if self.state == MemberState::Entered { TRAILER_BYTES } else { 0 };
                self.state = MemberState::Ended(trailer_bytes);
                Ok(written)
            }
            // After an error, the next call fails again.
            _ if written > 0 => Ok(written),
            Ok(_) if available == 0 => Err(ErrorKind::UnexpectedEof.into()),
            Ok(_) => Ok(0),
            Err(error) => {
                let reason = self.inflater.error_message().unwrap_or(error.as_str());
                Err(io::Error::new(ErrorKind::InvalidData, format!("corrupt gzip data: {reason}")))
            }
        }
    }
}

impl Read for GzipReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if buffer.is_empty() || !self.unread.is_empty() {
            return self.unread.read(buffer);
        }

        while self.find_member()? {
            if let written @ 1.. = self.inflate(buffer)? {
                return Ok(written);
            }
        }
        Ok(0)
    }
}

/// Like `fill_buf`, but repeats a read that a signal has interrupted, which some network file systems allow.
fn fill_input(input: &mut BufReader<InputFile>) -> io::Result<&[u8]> {
    while let Err(error) = input.fill_buf() {
        if error.kind() != ErrorKind::Interrupted {
            return Err(error);
        }
    }
    Ok(input.buffer())
}

mod base64_bytes {
    use base64::Engine;
    use base64::engine::general_purpose::STANDARD;
    use bytes::Bytes;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(super) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(bytes))
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map(Bytes::from).map_err(D::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, Write};

    use flate2::Compression;
    use flate2::write::GzEncoder;
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn open(file: &[u8]) -> GzipReader {
        let mut stored = tempfile::tempfile().unwrap();
        stored.write_all(file).unwrap();
        stored.rewind().unwrap();
        GzipReader::new(InputFile::Local(stored))
    }

    fn compress(content: &[u8], level: u32) -> Vec<u8> {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::new(level));
        encoder.write_all(content).unwrap();
        encoder.finish().unwrap()
    }

    fn create_content(bytes: usize) -> Vec<u8> {
        let mut rng = SmallRng::seed_from_u64(1);
        (0..bytes / 16).flat_map(|_| format!("{:>8x},sample\n", rng.random::<u32>()).into_bytes()).collect()
    }

    /// Reads a whole file, and makes each block boundary after the first window an access point.
    fn list_all_points(file: &[u8]) -> (Vec<u8>, Vec<AccessPoint>) {
        let mut reader = open(file);
        let mut content = Vec::new();
        let mut buffer = vec![0; 50_000];
        reader.record_access_points(0);
        loop {
            reader.recorder.as_mut().unwrap().next_offset = WINDOW_BYTES as u64;
            match reader.read(&mut buffer).unwrap() {
                0 => return (content, reader.access_points().to_vec()),
                count => content.extend_from_slice(&buffer[..count]),
            }
        }
    }

    #[test]
    fn a_reader_continues_from_every_access_point_and_across_members() {
        let content = create_content(3 << 20);
        let members = [(0..2_500_000, 2), (0..0, 6), (2_500_000..2_600_000, 9), (2_600_000..3 << 20, 3)];
        let file: Vec<u8> =
            members.into_iter().flat_map(|(part, level)| compress(&content[part], level)).collect();
        let (inflated, points) = list_all_points(&file);
        assert!(inflated == content && points.len() > 20, "{} points", points.len());

        let mut reader = open(&file);
        for point in points.iter().rev() {
            let sent = serde_json::from_str(&serde_json::to_string(point).unwrap()).unwrap();
            assert!(reader.jump(&sent).unwrap());
            let expected = &content[point.offset as usize..];
            let mut found = Vec::new();
            reader.by_ref().take(300_000).read_to_end(&mut found).unwrap();
            assert!(found == expected[..expected.len().min(300_000)], "from {}", point.offset);
        }
    }

    #[test]
    fn a_block_may_begin_at_any_bit() {
        // A block with the fixed codes, of one match that copies 258 bytes from the start of the window.
        let block = 0b011 | (0b1010_0011 << 3) | (0b10111 << 11) | (0x1fff_u64 << 16);
        let window = create_content(WINDOW_BYTES);
        let probe = Fingerprint::of(&window[..PROBE_BYTES]);
        let point = AccessPoint { offset: 0, file_offset: 1, window: window.clone().into(), probe };

        for bits in 0..8 {
            let mut reader = open(&(block << (8 - bits)).to_le_bytes());
            let mut content = [0; 258];
            assert!(reader.jump(&point).unwrap(), "{bits}");
            reader.read_exact(&mut content).unwrap();
            assert_eq!(content[..], window[..258]);
        }
    }

    #[test]
    fn a_point_of_another_file_does_not_move_the_reader() {
        let content = create_content(400_000);
        let (_, points) = list_all_points(&compress(&content, 2));
        let mut reader = open(&compress(&content, 0));
        let mut found = vec![0; 100];
        reader.read_exact(&mut found).unwrap();

        assert!(!reader.jump(&points[0]).unwrap());
        reader.read_to_end(&mut found).unwrap();
        assert!(found == content);
    }

    #[test]
    fn a_truncated_or_corrupt_file_is_an_error() {
        let member = compress(b"a,b\n1,2\n", 6);
        let read = |file: &[u8]| open(file).read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        let twice = [&member[..], &member[..]].concat();
        assert_eq!(read(&twice), Ok(16));
        for length in (0..twice.len()).filter(|length| *length != member.len()) {
            assert_eq!(read(&twice[..length]), Err(ErrorKind::UnexpectedEof), "{length}");
        }

        for index in [0, member.len() - TRAILER_BYTES, member.len() - 1, member.len() + 1] {
            let mut corrupt = twice.clone();
            corrupt[index] ^= 1;
            assert_eq!(read(&corrupt), Err(ErrorKind::InvalidData), "{index}");
        }
    }
}
