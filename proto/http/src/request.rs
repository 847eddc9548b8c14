//! Helpers for reading a request's headers and body.

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use http_body_util::BodyExt;

use crate::HttpError;

/// An oversized body is read and discarded up to this multiple of the limit, because a client that is still sending
/// when the connection closes would miss the response.
pub const MAX_DRAIN_FACTOR: usize = 4;

/// Returns a header's value, joining repeated headers with commas. A value that is not text becomes `?`, which matches
/// no media type.
pub fn join_header(headers: &HeaderMap, name: &str) -> Option<String> {
    let mut values = headers.get_all(name).iter().map(|value| value.to_str().unwrap_or("?"));
    let first = values.next()?.to_owned();
    Some(values.fold(first, |all, value| all + "," + value))
}

/// Returns the next data chunk of a body, skipping trailers.
///
/// # Errors
/// 400 if reading fails.
pub async fn next_chunk(body: &mut Body) -> Result<Option<Bytes>, HttpError> {
    while let Some(frame) = body.frame().await {
        let frame =
            frame.map_err(|error| HttpError::bad_request(format!("failed to read the body: {error}")))?;
        if let Ok(data) = frame.into_data() {
            return Ok(Some(data));
        }
    }
    Ok(None)
}

/// Checks the length of a body.
///
/// # Errors
/// 413 if it exceeds `limit`.
pub fn check_length(length: usize, limit: usize) -> Result<(), HttpError> {
    if length > limit {
        return Err(HttpError::new(StatusCode::PAYLOAD_TOO_LARGE, format!("the body exceeds {limit} bytes")));
    }
    Ok(())
}
