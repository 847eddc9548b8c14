//! WAL block format. A block holds one request: a header line, then one line per record.
//!
//! A range of a WAL may start and end at any record. Records before the first header of a range belong to the preceding
//! block.

use serde::{Deserialize, Serialize};

/// First byte of a header line. No record may start with it.
const HEADER_MARKER: u8 = 1;

/// The header line of a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BlockHeader {
    /// Sender name and the request's sequence number, from 1. `None` if the sender does not number its requests.
    #[serde(rename = "p", default, skip_serializing_if = "Option::is_none")]
    pub(crate) sender: Option<(String, u64)>,
    #[serde(rename = "n")]
    pub(crate) records: u32,
    /// Size of the records in bytes, including newlines.
    #[serde(rename = "b")]
    pub(crate) bytes: u64,
    /// CRC-32 of those bytes.
    #[serde(rename = "c")]
    pub(crate) crc: u32,
}

/// Returns the records of a request body: its non-empty lines.
pub(crate) fn split_records(body: &[u8]) -> impl Iterator<Item = &[u8]> {
    let unterminated = &body[memchr::memrchr(b'\n', body).map_or(0, |end| end + 1)..];
    let lines = complete_lines(body).chain([unterminated]);
    lines.map(|line| line.strip_suffix(b"\r").unwrap_or(line)).filter(|line| !line.is_empty())
}

/// Iterates over the lines that end in a newline, without it.
fn complete_lines(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let mut start = 0;
    memchr::memchr_iter(b'\n', bytes).map(move |end| &bytes[std::mem::replace(&mut start, end + 1)..end])
}

/// Encodes the records of a request body as a block.
///
/// # Errors
/// If a record could be mistaken for a block header.
pub(crate) fn encode(sender: Option<(String, u64)>, body: &[u8]) -> Result<(Vec<u8>, u32), &'static str> {
    let mut lines = Vec::with_capacity(body.len() + 1);
    let mut records = 0;
    for line in split_records(body) {
        validate_record(line)?;
        lines.extend_from_slice(line);
        lines.push(b'\n');
        records += 1;
    }

    let mut crc = flate2::Crc::new();
    crc.update(&lines);
    let header = BlockHeader { sender, records, bytes: lines.len() as u64, crc: crc.sum() };

    let mut block = vec![HEADER_MARKER];
    block.extend(serde_json::to_vec(&header).expect("plain data always serializes to JSON"));
    block.push(b'\n');
    block.extend(lines);
    Ok((block, records))
}

/// Rejects a record that would be read as a block header.
pub(crate) fn validate_record(record: &[u8]) -> Result<(), &'static str> {
    if record.first() == Some(&HEADER_MARKER) {
        return Err("a record must not start with the byte 0x01");
    }
    Ok(())
}

/// One line of a WAL.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum WalLine<'a> {
    /// A block header, and the length of its line.
    Block(BlockHeader, usize),
    /// A record, without its newline.
    Record(&'a [u8]),
}

/// A header line that cannot be parsed.
#[derive(Debug, thiserror::Error)]
#[error("invalid block header: {0}")]
pub(crate) struct InvalidBlockHeader(serde_json::Error);

/// Iterates over the complete lines in a slice of a WAL.
pub(crate) fn parse_lines(bytes: &[u8]) -> impl Iterator<Item = Result<WalLine<'_>, InvalidBlockHeader>> {
    complete_lines(bytes).map(|line| match line {
        [HEADER_MARKER, header @ ..] => {
            let header = serde_json::from_slice(header).map_err(InvalidBlockHeader)?;
            Ok(WalLine::Block(header, line.len() + 1))
        }
        _ => Ok(WalLine::Record(line)),
    })
}

/// Returns whether a complete block with a valid checksum starts after any newline in `bytes`.
pub(crate) fn contains_valid_block(bytes: &[u8]) -> bool {
    memchr::memchr_iter(b'\n', bytes).any(|end| valid_prefix_len(&bytes[end + 1..]) > 0)
}

/// Returns the length of the prefix that consists of complete blocks with valid checksums. The rest is a torn write.
pub(crate) fn valid_prefix_len(bytes: &[u8]) -> usize {
    let mut at = 0;
    while let Some(length) = bytes[at..].iter().position(|byte| *byte == b'\n') {
        let Some(Ok(WalLine::Block(header, first))) = parse_lines(&bytes[at..=at + length]).next() else {
            break;
        };

        let end = usize::try_from(header.bytes).ok().and_then(|records| (at + first).checked_add(records));
        let Some(records) = end.and_then(|end| bytes.get(at + first..end)) else { break };

        let mut crc = flate2::Crc::new();
        crc.update(records);
        if crc.sum() != header.crc {
            break;
        }
        at += first + records.len();
    }
    at
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_a_block_of_its_lines() {
        let (block, records) = encode(Some(("p".into(), 7)), b"a\r\n\n{\"b\":1}\nc").unwrap();
        assert_eq!(records, 3);
        let found: Vec<_> = parse_lines(&block).map(Result::unwrap).collect();
        let WalLine::Block(header, _) = &found[0] else { panic!("{found:?}") };
        assert_eq!((header.sender.clone(), header.records, header.bytes), (Some(("p".into(), 7)), 3, 12));
        assert_eq!(found[1..], [WalLine::Record(b"a"), WalLine::Record(b"{\"b\":1}"), WalLine::Record(b"c")]);
        assert!(encode(None, b"a\n\x01b").is_err());
        assert_eq!(encode(None, b"\r\n\n").unwrap().1, 0);
    }

    #[test]
    fn torn_and_corrupt_blocks_are_discarded() {
        let mut log = encode(None, b"one\ntwo").unwrap().0;
        let first = log.len();
        log.extend(encode(Some(("p".into(), 1)), b"three").unwrap().0);
        assert_eq!(valid_prefix_len(&log), log.len());
        for cut in first..log.len() {
            assert_eq!(valid_prefix_len(&log[..cut]), first, "cut at {cut}");
        }
        let last = log.len() - 2;
        log[last] ^= 1;
        assert_eq!(valid_prefix_len(&log), first);
        assert_eq!(valid_prefix_len(b""), 0);
    }
}
