//! Backup endpoint, `GET /tepui/v1/backup`: downloads a copy of the replicated state. Any master serves it, without
//! involving the leader's event loop.
//!
//! The copy is written to disk first and then streamed in chunks at the client's pace, so memory use is bounded
//! regardless of the size of the state.

use std::io::Read;
use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use hyper::Method;
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, HeaderName, HeaderValue};
use tepui_raft_store::Backup;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::http::App;
use crate::http::error::Refusal;

/// Maximum number of concurrent backup downloads; each holds a file open.
pub(crate) const AT_ONCE: usize = 2;
/// Size of the chunks that are read and sent.
const PIECE_BYTES: usize = 256 << 10;
const INDEX: HeaderName = HeaderName::from_static("tepui-backup-index");

/// Handles one backup request.
pub(crate) async fn handle(app: &App, method: &Method) -> Result<Response, Refusal> {
    if method != Method::GET {
        return Err(Refusal::method("GET", method));
    }
    let permit = permit(&app.backups)?;
    let backup = app.replica.backup().await;
    let backup =
        backup.map_err(|error| Refusal::unavailable(format!("failed to create a backup: {error}")))?;
    let (bytes, index) = (backup.info().bytes, backup.info().last.map_or(0, |last| last.index));
    let mut response = Response::new(body(&backup, permit));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CONTENT_LENGTH, HeaderValue::from(bytes));
    headers.insert(INDEX, HeaderValue::from(index));
    Ok(response)
}

fn permit(all: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Refusal> {
    let busy = || Refusal::unavailable(format!("{AT_ONCE} backups are already in progress; retry later"));
    all.clone().try_acquire_owned().map_err(|_| busy())
}

/// Streams the backup. Each chunk is read on a blocking thread once the previous one has been sent.
fn body(backup: &Backup, permit: OwnedSemaphorePermit) -> Body {
    let pieces = futures::stream::try_unfold((backup.reader(), permit), |(mut input, permit)| async move {
        let read = tokio::task::spawn_blocking(move || {
            let mut piece = vec![0; PIECE_BYTES];
            let length = input.read(&mut piece)?;
            piece.truncate(length);
            Ok::<_, std::io::Error>((piece, input))
        });
        let (piece, input) = read.await.map_err(std::io::Error::other)??;
        if piece.is_empty() {
            return Ok::<_, std::io::Error>(None);
        }
        Ok(Some((Bytes::from(piece), (input, permit))))
    });
    Body::from_stream(pieces)
}
