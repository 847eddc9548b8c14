//! Reads SQL scripts and settings files in the encodings that editors save.

use std::io::Read;
use std::path::Path;

use anyhow::{bail, ensure};

const MAX_FILE_BYTES: u64 = 4 << 20;

/// Returns a file's text without a byte order mark.
pub(crate) fn read(path: &Path) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let length = std::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)?;
    ensure!(length as u64 <= MAX_FILE_BYTES, "the file can have at most {} MiB", MAX_FILE_BYTES >> 20);
    Ok(decode(&bytes)?.trim_start_matches('\u{feff}').to_owned())
}

/// Decodes UTF-8 or UTF-16, and normalizes line endings. A legacy code page cannot be identified, so it is rejected.
pub(crate) fn decode(bytes: &[u8]) -> anyhow::Result<String> {
    // Invalid input becomes NUL, which no text contains.
    let utf16 = |to_unit: fn([u8; 2]) -> u16| -> String {
        let units = bytes.chunks(2).map(|pair| pair.try_into().map_or(0, to_unit));
        char::decode_utf16(units).map(|character| character.unwrap_or('\0')).collect()
    };
    let text = match bytes {
        [0xfe, 0xff, ..] | [0, _, ..] => utf16(u16::from_be_bytes),
        [0xff, 0xfe, ..] | [_, 0, ..] => utf16(u16::from_le_bytes),
        _ => bytes
            .utf8_chunks()
            .flat_map(|chunk| [chunk.valid(), if chunk.invalid().is_empty() { "" } else { "\0" }])
            .collect(),
    };

    let text =
        text.trim_end_matches('\u{1a}').replace("\r\r\n", "\n").replace("\r\n", "\n").replace('\r', "\n");
    if let Some(index) = text.lines().position(|line| line.contains('\0')) {
        bail!("line {} is neither UTF-8 nor UTF-16 text; save the file as UTF-8", index + 1);
    }
    Ok(text)
}
