//! Gzip compression of responses, for clients that accept it.
//!
//! Streams are never compressed, because each record must be sent immediately. Large bodies are compressed off the
//! async worker threads.

use std::io::Write;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::{BodyExt, Collected};
use hyper::HeaderMap;
use hyper::body::Body as _;
use hyper::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_LENGTH, HeaderValue, VARY};
use tepui_proto::plain::{COMPRESSED_FROM_BYTES, accepts_gzip};

use crate::http::App;
use crate::http::middleware::admission;
use crate::http::response::respond;

/// Bodies up to this size are compressed inline, which is faster than switching threads.
const MAX_INLINE_BYTES: u64 = 64 << 10;

/// Returns whether the client accepts gzip.
pub(crate) fn is_accepted(headers: &HeaderMap) -> bool {
    accepts_gzip(admission::header(headers, ACCEPT_ENCODING.as_str()).as_deref())
}

/// Compresses a response if its body is fully buffered and large enough.
pub(crate) async fn compress_response(app: &App, response: Response) -> Response {
    // Only a buffered body has an exact size; a stream does not.
    let length = response.body().size_hint().exact().unwrap_or_default();
    if length < COMPRESSED_FROM_BYTES as u64 || response.headers().contains_key(CONTENT_ENCODING) {
        return response;
    }
    let (mut parts, body) = response.into_parts();
    let Ok(bytes) = body.collect().await.map(Collected::to_bytes) else {
        return respond::unavailable().into_response();
    };
    let compressed = if length <= MAX_INLINE_BYTES {
        compress(&bytes)
    } else {
        let permit = app.render_permits.clone().acquire_owned().await;
        let plain = bytes.clone();
        let compressing = tokio::task::spawn_blocking(move || {
            let compressed = compress(&plain);
            drop(permit);
            compressed
        });
        compressing.await.ok().flatten()
    };
    let Some(compressed) = compressed else { return Response::from_parts(parts, Body::from(bytes)) };
    parts.headers.remove(CONTENT_LENGTH);
    parts.headers.insert(CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts.headers.append(VARY, HeaderValue::from_static("accept-encoding"));
    Response::from_parts(parts, Body::from(compressed))
}

fn compress(bytes: &[u8]) -> Option<Vec<u8>> {
    // Each response is read only once, so favor CPU time over compression ratio.
    let mut encoder = GzEncoder::new(Vec::with_capacity(bytes.len() / 4), Compression::fast());
    encoder.write_all(bytes).ok()?;
    encoder.finish().ok()
}
