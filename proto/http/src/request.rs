//! Helpers for reading a request's headers and body.

use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use http_body_util::BodyExt;
use tokio::time::{Instant, timeout_at};

use crate::HttpError;
use crate::budget::{RequestAccount, receive_chunk};

/// An oversized body is read and discarded up to this multiple of the limit, because a client that is still sending
/// when the connection closes would miss the response.
pub const MAX_DRAIN_FACTOR: usize = 4;
/// A rejected body is drained for at most this long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum transfer rate: the deadline of a body moves by one second per this many bytes.
const BYTES_PER_SECOND: usize = 256 << 10;

/// Reduces repeated request headers to the last one, as Mesos does. Lists that Mesos does not read stay as they are.
///
/// # Errors
/// 400 if a header that access control reads has different values: a proxy may have checked the other one.
pub(crate) fn collapse_repeated_headers(headers: &mut HeaderMap) -> Result<(), HttpError> {
    if headers.len() == headers.keys_len() {
        return Ok(());
    }

    for name in headers.keys().cloned().collect::<Vec<_>>() {
        let must_agree = match name.as_str() {
            "cookie" | "if-none-match" => continue,
            "authorization" | "host" | "origin" => true,
            other => other.starts_with("tepui-") || other.starts_with("sec-"),
        };

        let values = headers.get_all(&name);
        let Some(last) = values.iter().next_back().cloned() else { continue };
        if must_agree && values.iter().any(|value| value != last) {
            let reason = format!("the header '{name}' is repeated with different values; send it once");
            return Err(HttpError::bad_request(reason));
        }
        headers.insert(name, last);
    }
    Ok(())
}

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

/// Reads a whole body and charges it to the request. It may pause for `timeout`, and take `timeout` plus one second per
/// 256 KiB in total.
///
/// # Errors
/// 413 above `limit`, 408 if it arrives too slowly, 503 if the memory budget is exhausted, 400 if reading fails.
pub async fn read_body(mut body: Body, limit: usize, timeout: Duration) -> Result<Bytes, HttpError> {
    let result = buffer_body(&mut body, limit, timeout).await;
    if let Err(error) = &result
        && matches!(error.status(), StatusCode::PAYLOAD_TOO_LARGE | StatusCode::SERVICE_UNAVAILABLE)
    {
        RequestAccount::current().release_body();
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        let mut drained = 0;
        while drained <= limit.saturating_mul(MAX_DRAIN_FACTOR)
            && let Ok(Ok(Some(chunk))) = timeout_at(deadline, next_chunk(&mut body)).await
        {
            drained += chunk.len();
        }
    }
    result
}

async fn buffer_body(body: &mut Body, limit: usize, timeout: Duration) -> Result<Bytes, HttpError> {
    check_length(usize::try_from(body.size_hint().lower()).unwrap_or(usize::MAX), limit)?;
    let start = Instant::now();
    let mut bytes = Vec::new();
    loop {
        let earned = Duration::from_secs((bytes.len() / BYTES_PER_SECOND) as u64);
        let deadline = Instant::now().min(start + earned) + timeout;
        let chunk = timeout_at(deadline, receive_chunk(body)).await.map_err(|_| timeout_error(timeout))??;
        let Some(chunk) = chunk else { return Ok(bytes.into()) };

        check_length(bytes.len() + chunk.len(), limit)?;
        if bytes.capacity() - bytes.len() < chunk.len() {
            // Doubling would allocate up to twice of what has been charged.
            bytes.reserve_exact(chunk.len() + bytes.len() / 4);
        }
        bytes.extend_from_slice(&chunk);
    }
}

/// Returns the 408 for a body that arrives too slowly.
pub fn timeout_error(timeout: Duration) -> HttpError {
    let reason = format!(
        "the body did not arrive within {timeout:?} plus one second per 256 KiB, or paused for {timeout:?}"
    );
    HttpError::new(StatusCode::REQUEST_TIMEOUT, reason)
}
