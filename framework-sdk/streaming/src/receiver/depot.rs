//! WAL server: the HTTP endpoint that exposes one disk's WALs to the job's other processes.
//!
//! The driver lists WALs, executors read them, and other receivers replicate to them. The job's token grants full
//! access.

use std::sync::{Arc, Mutex, PoisonError};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Deserialize;

use super::depots::{Depots, LogInfo};
use super::shelf::{Shelf, ShelfError};
use super::{MAX_APPEND_BYTES, MAX_READ_BYTES};
use crate::files::hex_sha256;

/// Name of the WAL that this process is appending to, if any.
pub(super) type Current = Arc<Mutex<Option<String>>>;

#[derive(Clone)]
struct Door {
    shelf: Arc<Shelf>,
    depots: Depots,
    current: Current,
    address: String,
    /// Replica appends are rejected once the disk holds this many bytes.
    max_backlog: u64,
}

/// Builds the router. Every path contains the disk ID, which detects an address that now belongs to another server.
pub(super) fn router(
    shelf: &Arc<Shelf>,
    depots: &Depots,
    current: &Current,
    address: String,
    max_backlog: u64,
) -> Router {
    let (shelf, depots, current) = (Arc::clone(shelf), depots.clone(), Arc::clone(current));
    let door = Door { shelf, depots, current, address, max_backlog };
    Router::new()
        .route("/{id}/logs", get(list))
        .route("/{id}/logs/{log}", get(read).post(append).delete(forget))
        .route("/{id}/logs/{log}/close", post(close))
        .layer(DefaultBodyLimit::max(usize::try_from(MAX_APPEND_BYTES).unwrap_or(usize::MAX)))
        .layer(middleware::from_fn_with_state(door.clone(), admit))
        .with_state(door)
}

async fn admit(State(door): State<Door>, request: Request, next: Next) -> Response {
    let shown = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = match door.depots.token(door.shelf.id(), &door.address) {
        Ok(token) => format!("Bearer {token}"),
        Err(error) => return (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response(),
    };
    // Compare hashes, so that timing reveals nothing about the token.
    if hex_sha256(shown.unwrap_or_default().as_bytes()) != hex_sha256(token.as_bytes()) {
        return (StatusCode::UNAUTHORIZED, "missing or invalid job token").into_response();
    }
    if request.uri().path().split('/').nth(1) != Some(door.shelf.id()) {
        return (StatusCode::MISDIRECTED_REQUEST, "this server has a different disk ID").into_response();
    }
    next.run(request).await
}

async fn list(State(door): State<Door>) -> Response {
    let current = door.current.lock().unwrap_or_else(PoisonError::into_inner).clone();
    let logs = door.shelf.list().into_iter().map(|(name, size, closed)| {
        let writing = !closed && current.as_ref() == Some(&name);
        LogInfo { name, size, closed, writing }
    });
    json(&logs.collect::<Vec<_>>())
}

#[derive(Deserialize)]
struct Piece {
    from: u64,
    to: u64,
}

async fn read(
    State(door): State<Door>,
    Path((_, log)): Path<(String, String)>,
    Query(piece): Query<Piece>,
) -> Response {
    let to = piece.to.min(piece.from.saturating_add(MAX_READ_BYTES));
    blocking(move || door.shelf.read(&log, piece.from, to)).await
}

#[derive(Deserialize)]
struct Place {
    at: u64,
    /// The request comes from the driver repairing a replica, not from the writer.
    #[serde(default)]
    complete: bool,
    /// Set when the driver copies a whole WAL: its total size.
    size: Option<u64>,
}

async fn append(
    State(door): State<Door>,
    Path((_, log)): Path<(String, String)>,
    Query(place): Query<Place>,
    headers: HeaderMap,
    blocks: Bytes,
) -> Response {
    let told = headers.get("tepui-sha256").and_then(|value| value.to_str().ok());
    if told != Some(hex_sha256(&blocks).as_str()) {
        return (StatusCode::BAD_REQUEST, "the body does not match its checksum").into_response();
    }
    blocking(move || {
        let Place { at, complete, size } = place;
        let added = match size {
            Some(size) => door.shelf.copy(&log, at, size, &blocks),
            None if complete => door.shelf.complete(&log, at, &blocks),
            None if door.shelf.bytes() >= door.max_backlog => Err(ShelfError::Full),
            None => door.shelf.append(&log, at, &blocks),
        };
        added.map(|()| Vec::new())
    })
    .await
}

async fn close(State(door): State<Door>, Path((_, log)): Path<(String, String)>) -> Response {
    blocking(move || door.shelf.close(&log).map(|size| size.to_string().into_bytes())).await
}

async fn forget(State(door): State<Door>, Path((_, log)): Path<(String, String)>) -> Response {
    blocking(move || door.shelf.forget(&log).map(|()| Vec::new())).await
}

async fn blocking(work: impl FnOnce() -> Result<Vec<u8>, ShelfError> + Send + 'static) -> Response {
    let status = |error: &ShelfError| match error {
        ShelfError::Unknown(_) => StatusCode::NOT_FOUND,
        ShelfError::Closed(_) | ShelfError::Elsewhere { .. } => StatusCode::CONFLICT,
        ShelfError::Full | ShelfError::File(_) => StatusCode::INSUFFICIENT_STORAGE,
    };
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(bytes)) => bytes.into_response(),
        Ok(Err(error)) => (status(&error), error.to_string()).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

pub(super) fn json(value: &impl serde::Serialize) -> Response {
    let text = serde_json::to_vec(value).expect("plain data always serializes to JSON");
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}
