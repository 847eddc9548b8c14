//! HTTP ingestion endpoint of a receiver.
//!
//! A POST returns 200 once its records are durable on the required number of disks. Any other outcome means that they
//! were not stored, or may not have been, and the sender must repeat the request.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::MAX_REQUEST_BYTES;
use super::block;
use super::depot::json;
use super::journal::Journal;
use crate::driver::fail_point;
use crate::files::hex_sha256;

/// Maximum number of concurrent requests. Further ones get 503 with `Retry-After`.
const MAX_REQUESTS: usize = 64;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_SENDER_BYTES: usize = 128;

#[derive(Clone)]
struct Counter {
    journal: Journal,
    numbered: bool,
    token: Option<String>,
    room: Arc<Semaphore>,
}

/// Builds the router. With `numbered`, requests without a sequence number are rejected.
pub(super) fn router(journal: Journal, numbered: bool, token: Option<String>) -> Router {
    let counter = Counter { journal, numbered, token, room: Arc::new(Semaphore::new(MAX_REQUESTS)) };
    Router::new()
        .route("/records", post(records))
        .layer(DefaultBodyLimit::max(MAX_REQUEST_BYTES))
        .layer(middleware::from_fn_with_state(counter.clone(), admit))
        .route("/health", get(|| async { "ok\n" }))
        .with_state(counter)
}

async fn admit(State(counter): State<Counter>, request: Request, next: Next) -> Response {
    if let Some(token) = &counter.token {
        let shown = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
        if hex_sha256(shown.unwrap_or_default().as_bytes())
            != hex_sha256(format!("Bearer {token}").as_bytes())
        {
            return (StatusCode::UNAUTHORIZED, "missing or invalid bearer token\n").into_response();
        }
    }
    let Ok(_room) = counter.room.try_acquire() else { return busy("too many concurrent requests") };
    match timeout(REQUEST_TIMEOUT, next.run(request)).await {
        Ok(answer) => answer,
        Err(_) => (StatusCode::REQUEST_TIMEOUT, "the request timed out; send it again\n").into_response(),
    }
}

fn busy(reason: &str) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, [(header::RETRY_AFTER, "1")], format!("{reason}\n")).into_response()
}

async fn records(State(counter): State<Counter>, headers: HeaderMap, body: Bytes) -> Response {
    let refuse = |reason: &str| (StatusCode::BAD_REQUEST, format!("{reason}\n")).into_response();
    let sender = match sender(&headers) {
        Ok(None) if counter.numbered => {
            return refuse(
                "this job accepts only numbered requests; set the `Tepui-Sender` and `Tepui-Number` headers",
            );
        }
        Ok(sender) => sender,
        Err(reason) => return refuse(reason),
    };
    let (block, count) = match block::encode(sender.clone(), &body) {
        Ok(encoded) => encoded,
        Err(reason) => return refuse(reason),
    };
    // An empty request still consumes its sequence number.
    if (count > 0 || sender.is_some())
        && let Err(reason) = counter.journal.write(block).await
    {
        return busy(&reason.to_string());
    }
    if headers.contains_key("tepui-fail-point") {
        fail_point::appended();
    }
    json(&json!({ "records": count }))
}

/// Reads the sender name and sequence number from the headers.
fn sender(headers: &HeaderMap) -> Result<Option<(String, u64)>, &'static str> {
    let text = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or_default());
    let (name, number) = match (text("tepui-sender"), text("tepui-number")) {
        (None, None) => return Ok(None),
        (Some(name), Some(number)) => (name, number),
        _ => return Err("`Tepui-Sender` and `Tepui-Number` must be set together"),
    };
    let allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._:-".contains(&byte);
    if name.is_empty() || name.len() > MAX_SENDER_BYTES || !name.bytes().all(allowed) {
        return Err("`Tepui-Sender` must be 1 to 128 characters from A-Z, a-z, 0-9, `.`, `_`, `:` and `-`");
    }
    match number.parse() {
        Ok(number) if number > 0 => Ok(Some((name.to_owned(), number))),
        _ => Err("`Tepui-Number` must be a positive integer"),
    }
}
