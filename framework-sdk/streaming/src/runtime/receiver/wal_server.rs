//! WAL server: the HTTP endpoint that exposes one disk's WALs to the job's other processes.
//!
//! The driver lists WALs and waits for them to grow, executors read them, and other receivers replicate to them. The
//! job's token grants full access.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Bytes, HttpBody};
use axum::extract::{DefaultBodyLimit, Path, Query, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::Deserialize;
use tepui_std_ext::sync::lock;
use tepui_tls::ConnectionInfo;
use tepui_tls::server::ServerLimits;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::language::digest::hex_sha256;
use crate::storage::wal::client::{WalClient, WalProgress};
use crate::storage::wal::store::{WalStore, WalStoreError};
use crate::storage::wal::{MAX_APPEND_BYTES, MAX_READ_BYTES};

pub(super) const LIMITS: ServerLimits = ServerLimits {
    connections: 256,
    streams: 4,
    window_bytes: 64 << 10,
    idle_timeout: Duration::from_secs(30),
};
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request for progress is held. Shorter than the client's timeout.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the closing of a WAL waits for the write in progress.
const WRITE_TIMEOUT: Duration = Duration::from_secs(1);
/// Copies may exceed `source.max_backlog`, so that a disk can take over from a lost one, but only by this factor.
const COPY_BACKLOG_FACTOR: u64 = 2;
/// Total size of the reads that are not yet sent. Further reads wait.
const READ_BUDGET_BYTES: usize = 32 << 20;
/// Total size of the appends in progress. They have their own budget, so that slow readers do not delay senders.
const APPEND_BUDGET_BYTES: usize = 16 << 20;

/// What the writer of this process shares with its server.
#[derive(Clone, Default)]
pub(super) struct CurrentWal {
    /// Name of the WAL that it is appending to, if any.
    pub(super) name: Arc<Mutex<Option<String>>>,
    /// Advances once a write is on all of its disks.
    pub(super) progress: watch::Sender<WalProgress>,
    /// Held during a write. One that is interrupted between its two disks is repeated, and so may be read twice.
    pub(super) writing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Clone)]
struct WalServer {
    store: Arc<WalStore>,
    client: WalClient,
    current: CurrentWal,
    address: String,
    /// Replica appends are rejected once the disk holds this many bytes.
    max_backlog: u64,
    requires_tls: bool,
    read_budget: Arc<Semaphore>,
    append_budget: Arc<Semaphore>,
}

/// A response body that holds its share of the budget until it is sent.
struct ChargedBytes {
    bytes: Vec<u8>,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

async fn reserve(budget: &Arc<Semaphore>, bytes: u64) -> Option<OwnedSemaphorePermit> {
    Arc::clone(budget).acquire_many_owned(u32::try_from(bytes).ok()?).await.ok()
}

/// Builds the router. Every path contains the disk ID, which detects an address that now belongs to another server.
pub(super) fn router(
    store: &Arc<WalStore>,
    client: &WalClient,
    current: &CurrentWal,
    address: String,
    max_backlog: u64,
    requires_tls: bool,
) -> Router {
    let store = Arc::clone(store);
    let client = client.clone();
    let current = current.clone();
    let server = WalServer {
        store,
        client,
        current,
        address,
        max_backlog,
        requires_tls,
        read_budget: Arc::new(Semaphore::new(READ_BUDGET_BYTES)),
        append_budget: Arc::new(Semaphore::new(APPEND_BUDGET_BYTES)),
    };
    Router::new()
        .route("/{id}/logs", get(list))
        .route("/{id}/progress", get(wait_for_progress))
        .route("/{id}/logs/{log}", get(read).post(append).delete(delete))
        .route("/{id}/logs/{log}/close", post(close))
        .layer(DefaultBodyLimit::max(usize::try_from(MAX_APPEND_BYTES).unwrap_or(usize::MAX)))
        .layer(middleware::from_fn_with_state(server.clone(), authenticate))
        .with_state(server)
}

async fn authenticate(State(server): State<WalServer>, request: Request, next: Next) -> Response {
    if server.requires_tls
        && request.extensions().get::<ConnectionInfo>().is_none_or(|info| info.host.is_none())
    {
        return (StatusCode::FORBIDDEN, "this server requires TLS with the job key").into_response();
    }

    let presented = request.headers().get(header::AUTHORIZATION).and_then(|value| value.to_str().ok());
    let token = match server.client.token(server.store.id(), &server.address).await {
        Ok(token) => format!("Bearer {token}"),
        Err(error) => return (StatusCode::SERVICE_UNAVAILABLE, error.to_string()).into_response(),
    };
    // Compare hashes, so that timing reveals nothing about the token.
    if hex_sha256(presented.unwrap_or_default().as_bytes()) != hex_sha256(token.as_bytes()) {
        return (StatusCode::UNAUTHORIZED, "missing or invalid job token").into_response();
    }

    if request.uri().path().split('/').nth(1) != Some(server.store.id()) {
        return (StatusCode::MISDIRECTED_REQUEST, "this server has a different disk ID").into_response();
    }

    let length = request.body().size_hint().upper().unwrap_or(u64::MAX).min(MAX_APPEND_BYTES);
    let handling = async {
        let _permit = reserve(&server.append_budget, length).await;
        next.run(request).await
    };
    tokio::time::timeout(REQUEST_TIMEOUT, handling)
        .await
        .map_err(|_| StatusCode::REQUEST_TIMEOUT)
        .into_response()
}

async fn list(State(server): State<WalServer>) -> Response {
    // The store is locked during an fsync, which must not keep this process from responding to pings.
    let Ok(mut logs) = tokio::task::spawn_blocking(move || server.store.list()).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };

    let current = lock(&server.current.name).clone();
    for log in &mut logs {
        log.writing = !log.closed && current.as_ref() == Some(&log.name);
    }
    json_response(&logs)
}

async fn wait_for_progress(State(server): State<WalServer>, Query(seen): Query<WalProgress>) -> Response {
    let mut changes = server.current.progress.subscribe();
    drop(tokio::time::timeout(PROGRESS_TIMEOUT, changes.wait_for(|progress| *progress > seen)).await);

    let progress = changes.borrow().clone();
    json_response(&progress)
}

#[derive(Deserialize)]
struct ReadQuery {
    from: u64,
    to: u64,
}

async fn read(
    State(server): State<WalServer>,
    Path((_, log)): Path<(String, String)>,
    Query(query): Query<ReadQuery>,
) -> Response {
    let to = query.to.min(query.from.saturating_add(MAX_READ_BYTES));
    let permit = reserve(&server.read_budget, to.saturating_sub(query.from)).await;
    blocking(move || {
        let bytes = server.store.read(&log, query.from, to)?;
        Ok(Bytes::from_owner(ChargedBytes { bytes, _permit: permit }))
    })
    .await
}

#[derive(Deserialize)]
struct AppendQuery {
    at: u64,
    /// The request comes from the driver repairing a replica, not from the writer.
    #[serde(default)]
    complete: bool,
    /// Set when the driver copies a whole WAL: its total size.
    size: Option<u64>,
}

async fn append(
    State(server): State<WalServer>,
    Path((_, log)): Path<(String, String)>,
    Query(query): Query<AppendQuery>,
    headers: HeaderMap,
    blocks: Bytes,
) -> Response {
    let checksum = headers.get("tepui-sha256").and_then(|value| value.to_str().ok());
    if checksum != Some(hex_sha256(&blocks).as_str()) {
        return (StatusCode::BAD_REQUEST, "the body does not match its checksum").into_response();
    }

    blocking(move || {
        let AppendQuery { at, complete, size } = query;
        let added = match size {
            Some(_) if at == 0 && server.store.bytes() >= server.max_backlog * COPY_BACKLOG_FACTOR => {
                Err(WalStoreError::BacklogFull)
            }
            Some(size) => server.store.copy(&log, at, size, &blocks),
            None if complete => server.store.complete(&log, at, &blocks),
            None if server.store.bytes() >= server.max_backlog => Err(WalStoreError::BacklogFull),
            None => server.store.append(&log, at, &blocks),
        };
        added.map(|()| Bytes::new())
    })
    .await
}

async fn close(State(server): State<WalServer>, Path((_, log)): Path<(String, String)>) -> Response {
    let is_current = lock(&server.current.name).as_ref() == Some(&log);
    let writing = Arc::clone(&server.current.writing);
    let _writing =
        if is_current { tokio::time::timeout(WRITE_TIMEOUT, writing.lock()).await.ok() } else { None };

    blocking(move || server.store.close(&log).map(|size| size.to_string().into())).await
}

async fn delete(State(server): State<WalServer>, Path((_, log)): Path<(String, String)>) -> Response {
    blocking(move || server.store.delete(&log).map(|()| Bytes::new())).await
}

async fn blocking(work: impl FnOnce() -> Result<Bytes, WalStoreError> + Send + 'static) -> Response {
    let status = |error: &WalStoreError| match error {
        WalStoreError::NotFound(_) | WalStoreError::Corrupt { .. } => StatusCode::NOT_FOUND,
        WalStoreError::InvalidBlocks(_) => StatusCode::BAD_REQUEST,
        WalStoreError::Closed(_) | WalStoreError::Sealed | WalStoreError::SizeMismatch { .. } => {
            StatusCode::CONFLICT
        }
        WalStoreError::BacklogFull | WalStoreError::File(_) => StatusCode::INSUFFICIENT_STORAGE,
    };
    match tokio::task::spawn_blocking(work).await {
        Ok(Ok(bytes)) => bytes.into_response(),
        Ok(Err(error)) => (status(&error), error.to_string()).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

pub(super) fn json_response(value: &impl serde::Serialize) -> Response {
    let text = serde_json::to_vec(value).expect("plain data always serializes to JSON");
    ([(header::CONTENT_TYPE, "application/json")], text).into_response()
}
