//! Reads the text of a job file in the encodings that editors save: UTF-8 and UTF-16, with or without a byte order
//! mark.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use encoding_rs::{Encoding, UTF_8, UTF_16BE, UTF_16LE};

/// Far above the size of a valid job in any encoding.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Returns the text of a job file.
///
/// # Errors
/// If the file cannot be read, is in another encoding, or has typographic characters in place of TOML syntax.
pub fn read_job_text(path: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    if File::open(path)?.take(MAX_FILE_BYTES).read_to_end(&mut bytes)? as u64 == MAX_FILE_BYTES {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it is too large for a job file"));
    }

    decode_job_text(&bytes)
}

/// Returns the text of a job file that has been read.
///
/// # Errors
/// If it is in another encoding, or has typographic characters in place of TOML syntax.
pub fn decode_job_text(bytes: &[u8]) -> io::Result<String> {
    // TOML starts with an ASCII character, and has no NUL.
    let (encoding, mark_bytes) = Encoding::for_bom(bytes).unwrap_or(match bytes[..] {
        [0, _, ..] => (UTF_16BE, 0),
        [_, 0, ..] => (UTF_16LE, 0),
        _ => (UTF_8, 0),
    });
    let (text, is_malformed) = encoding.decode_without_bom_handling(&bytes[mark_bytes..]);
    if is_malformed || text.contains('\0') {
        let line = text.lines().take_while(|line| !line.contains(['\u{fffd}', '\0'])).count() + 1;
        let message = format!("line {line} is not {} text; save the job file as UTF-8", encoding.name());
        return Err(io::Error::new(io::ErrorKind::InvalidData, message));
    }

    let text = if text.contains('\n') { text.into_owned() } else { text.replace('\r', "\n") };
    match describe_typography(&text) {
        Some(message) => Err(io::Error::new(io::ErrorKind::InvalidData, message)),
        None => Ok(text),
    }
}

/// Explains a syntax error in a line that looks correct, as text pasted from a web page or word processor does.
fn describe_typography(text: &str) -> Option<String> {
    if tepui_job_file::json::is_json(text) {
        return None;
    }

    let error = toml::from_str::<toml::Table>(text).err()?;
    let index = text.get(..error.span()?.start)?.matches('\n').count();
    let (found, replacement) = text.lines().nth(index)?.chars().find_map(|character| match character {
        '\u{a0}' | '\u{202f}' => Some(("a no-break space", "a plain space")),
        '\u{2018}'..='\u{201e}' => Some(("a typographic quote", "a straight one")),
        _ => None,
    })?;
    Some(format!("line {}: {}; it has {found}, where TOML needs {replacement}", index + 1, error.message()))
}
