//! HTTP body decoding: turns gzip, JSON arrays and pretty-printed JSON into what a WAL holds, one record per line.

use std::io::{self, Read as _};

use axum::http::StatusCode;
use bytes::Bytes;
use flate2::bufread::MultiGzDecoder;
use serde_json::value::RawValue;

use crate::connectors::source::format::{mask_non_finite, unmask};
use crate::language::job::MessageFormat;
use crate::storage::wal::MAX_REQUEST_BYTES;
use crate::storage::wal::block::split_records;

/// No UTF-8 text starts with these bytes.
const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
const BYTE_ORDER_MARK: &[u8] = b"\xef\xbb\xbf";

/// Why a body cannot be split into records.
#[derive(Debug, thiserror::Error)]
pub(super) enum BodyError {
    #[error("unsupported `Content-Encoding`; use gzip or none")]
    UnsupportedEncoding,
    #[error("the body is not valid gzip: {0}")]
    Gzip(io::Error),
    #[error("the decompressed body exceeds {MAX_REQUEST_BYTES} bytes; send fewer records per request")]
    TooLarge,
    #[error("the body is not valid JSON: {0}")]
    Json(serde_json::Error),
}

impl BodyError {
    pub(super) fn status(&self) -> StatusCode {
        match self {
            Self::UnsupportedEncoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
            Self::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Gzip(_) | Self::Json(_) => StatusCode::BAD_REQUEST,
        }
    }
}

/// Returns the records of `body` as lines. `encoding` is the value of `Content-Encoding`, or empty.
pub(super) fn decode_body(body: Bytes, encoding: &[u8], format: MessageFormat) -> Result<Bytes, BodyError> {
    let body = match &encoding.to_ascii_lowercase()[..] {
        // Some clients put the character set in this header.
        b"" | b"identity" | b"utf-8" if !body.starts_with(GZIP_MAGIC) => body,
        b"" | b"identity" | b"utf-8" | b"gzip" | b"x-gzip" => decompress(&body)?,
        _ => return Err(BodyError::UnsupportedEncoding),
    };
    let body = body.slice_ref(body.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&body));

    let is_object = |line: &[u8]| line.starts_with(b"{") && line.ends_with(b"}");
    if format == MessageFormat::Csv || split_records(&body).all(is_object) {
        return Ok(body);
    }

    match flatten_json(&body) {
        Ok(lines) => Ok(lines.into()),
        // Read line by line, a malformed document would yield its nested objects as records.
        Err(error) if is_document(&body) => Err(BodyError::Json(error)),
        // A malformed line is one bad record, and does not affect the others.
        Err(_) => Ok(body),
    }
}

fn decompress(body: &[u8]) -> Result<Bytes, BodyError> {
    let mut content = Vec::new();
    let mut decoder = MultiGzDecoder::new(body).take(MAX_REQUEST_BYTES as u64 + 1);
    if decoder.read_to_end(&mut content).map_err(BodyError::Gzip)? > MAX_REQUEST_BYTES {
        return Err(BodyError::TooLarge);
    }
    Ok(content.into())
}

/// Returns whether `body` starts like an array of objects or a pretty-printed object.
fn is_document(body: &[u8]) -> bool {
    let body = body.trim_ascii_start();
    if let Some(elements) = body.strip_prefix(b"[") {
        return elements.trim_ascii_start().starts_with(b"{");
    }

    let mut lines = split_records(body);
    let first = lines.next().unwrap_or_default().trim_ascii();
    let second = lines.next().unwrap_or_default();
    let is_indented = second.first().is_some_and(u8::is_ascii_whitespace);
    first == b"{" || (first.starts_with(b"{") && !first.ends_with(b"}") && is_indented)
}

/// Writes each JSON value on its own line, with arrays replaced by their elements. Numbers keep their digits.
fn flatten_json(body: &[u8]) -> serde_json::Result<Vec<u8>> {
    // Python's bare `NaN` is passed on, for `null_values` to decide.
    let masked = mask_non_finite(body);
    let valid = masked.as_deref().unwrap_or(body);

    let mut lines = Vec::with_capacity(body.len() + 1);
    let mut append = |record: &RawValue| {
        let record = unmask(record.get(), valid, body).expect("a mask replaces only whole ASCII words");
        // JSON strings contain no raw line breaks, so this removes only insignificant whitespace.
        for part in record.lines() {
            lines.extend_from_slice(part.trim_ascii().as_bytes());
        }
        lines.push(b'\n');
    };

    for value in serde_json::Deserializer::from_slice(valid).into_iter::<&RawValue>() {
        let value = value?;
        if value.get().starts_with('[') {
            for element in serde_json::from_str::<Vec<&RawValue>>(value.get())? {
                append(element);
            }
        } else {
            append(value);
        }
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn decode(body: &[u8], encoding: &str) -> Result<Bytes, u16> {
        decode_body(Bytes::copy_from_slice(body), encoding.as_bytes(), MessageFormat::Json)
            .map_err(|error| error.status().as_u16())
    }

    #[test]
    fn json_documents_become_lines() {
        for (body, lines) in [
            ("[]", ""),
            ("[{\"a\": NaN}, {\"a\":\n [-Infinity]}]", "{\"a\": NaN}\n{\"a\":[-Infinity]}\n"),
            ("\u{feff}[{\"a\":0.10}, {\"a\":[1]}]", "{\"a\":0.10}\n{\"a\":[1]}\n"),
            ("{\r\n  \"a\": \" x\\n \"\r\n}\n{\n}", "{\"a\": \" x\\n \"}\n{}\n"),
            ("{\"a\":\n{\"a\":2}\n", "{\"a\":\n{\"a\":2}\n"),
            ("[INFO] x\n{}", "[INFO] x\n{}"),
        ] {
            assert_eq!(decode(body.as_bytes(), "").unwrap(), lines);
        }
        for truncated in ["[\n{},\n{}\n", "{\n\"a\":\n{}\n", "{\"a\": [\n  {}\n"] {
            assert_eq!(decode(truncated.as_bytes(), ""), Err(400));
        }
    }

    #[test]
    fn gzip_is_verified_and_bounded() {
        let gzip = |content: &[u8]| {
            let mut body = Vec::new();
            flate2::read::GzEncoder::new(content, flate2::Compression::fast())
                .read_to_end(&mut body)
                .unwrap();
            body
        };
        let body = gzip(b"{}\n");
        assert_eq!(decode(&body, "").unwrap(), "{}\n");
        assert_eq!(decode(&body.repeat(2), "GZIP").unwrap(), "{}\n{}\n");
        assert_eq!(decode(&body[..body.len() - 1], "gzip"), Err(400));
        assert_eq!(decode(b"{}", "gzip"), Err(400));
        assert_eq!(decode(b"{}", "br"), Err(415));
        let full = gzip(&vec![b'x'; MAX_REQUEST_BYTES]);
        assert_eq!(decode(&full, "gzip").unwrap().len(), MAX_REQUEST_BYTES);
        assert_eq!(decode(&[full, body].concat(), "gzip"), Err(413));
    }
}
