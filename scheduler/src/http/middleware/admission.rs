//! Request admission: the checks of method, media type and body size that every call endpoint runs, in that order.
//!
//! Also negotiates the encoding of the response. Bodies are read here, but not parsed.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use bytes::{Bytes, BytesMut};
use hyper::header::{ACCEPT, CONTENT_TYPE};
use hyper::http::request::Parts;
use hyper::{HeaderMap, Method, StatusCode};
use tepui_http::HttpError;
use tepui_http::request::{MAX_DRAIN_FACTOR, check_length, join_header, next_chunk};
use tepui_proto::MediaType;

use crate::http::response::error;

/// An oversized body is drained for at most this long.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

/// A request that has passed admission.
pub(crate) struct AdmittedRequest {
    pub(crate) parts: Parts,
    pub(crate) media: MediaType,
    pub(crate) body: Bytes,
}

/// Admits a POST with a supported `Content-Type` and a body of at most `limit` bytes.
///
/// # Errors
/// In this order: 405 (method), 400 or 415 (`Content-Type`), 413 (size), 400 (unreadable body).
pub(crate) async fn admit_post(request: Request, limit: usize) -> Result<AdmittedRequest, HttpError> {
    if request.method() != Method::POST {
        return Err(error::method_not_allowed("POST", request.method()));
    }
    let media = parse_content_type(request.headers())?;
    let (parts, body) = request.into_parts();
    let body = read_body(body, limit).await?;
    Ok(AdmittedRequest { parts, media, body })
}

/// Reads a whole body of at most `limit` bytes. Excess data is drained for a bounded time, because a client that is
/// still sending when the connection closes would never see the response.
pub(crate) async fn read_body(mut body: Body, limit: usize) -> Result<Bytes, HttpError> {
    // Nearly every body arrives in a single frame, which need not be copied.
    let (mut first, mut bytes) = (Bytes::new(), BytesMut::new());
    let mut length = 0_usize;
    let deadline = tokio::time::Instant::now() + DRAIN_TIMEOUT;
    while length <= limit.saturating_mul(MAX_DRAIN_FACTOR) {
        let chunk = match length <= limit {
            true => next_chunk(&mut body).await?,
            false => tokio::time::timeout_at(deadline, next_chunk(&mut body)).await.unwrap_or(Ok(None))?,
        };
        let Some(data) = chunk else { break };
        length = length.saturating_add(data.len());
        if length > limit {
            (first, bytes) = (Bytes::new(), BytesMut::new());
        } else if first.is_empty() && bytes.is_empty() {
            first = data;
        } else {
            bytes.extend_from_slice(&std::mem::take(&mut first));
            bytes.extend_from_slice(&data);
        }
    }
    check_length(length, limit)?;
    Ok(if bytes.is_empty() { first } else { bytes.freeze() })
}

fn parse_content_type(headers: &HeaderMap) -> Result<MediaType, HttpError> {
    let Some(value) = headers.get(CONTENT_TYPE) else {
        return Err(HttpError::bad_request("expecting 'Content-Type' to be present"));
    };
    value.to_str().ok().and_then(MediaType::from_content_type).ok_or_else(|| {
        HttpError::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            format!("expecting 'Content-Type' of {} or {}", MediaType::Json, MediaType::Protobuf),
        )
    })
}

/// Negotiates the response encoding from the `Accept` headers.
///
/// # Errors
/// 406 if the client accepts no supported encoding.
pub(crate) fn negotiate_accept(headers: &HeaderMap) -> Result<MediaType, HttpError> {
    MediaType::negotiate(join_header(headers, ACCEPT.as_str()).as_deref()).ok_or_else(|| {
        HttpError::new(
            StatusCode::NOT_ACCEPTABLE,
            format!("expecting 'Accept' to allow {} or {}", MediaType::Json, MediaType::Protobuf),
        )
    })
}

/// Returns a header's value if it is present and is valid text.
pub(crate) fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned)
}

/// Returns whether the client wants this master to respond even if it is not the leader, with a local read or a
/// consistent read.
pub(crate) fn wants_local(headers: &HeaderMap, query: Option<&str>) -> bool {
    let by_header = headers.get("tepui-read").is_some_and(|value| value.as_bytes() == b"local");
    let requests_local = |pair: &str| matches!(pair, "tepui_read=local" | "consistent=true");
    by_header || query.is_some_and(|query| query.split('&').any(requests_local))
}
