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
use tepui_http::HttpError;
use tepui_raft_store::Backup;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::http::App;
use crate::http::response::error;

/// Maximum number of concurrent backup downloads; each holds a file open.
pub(crate) const MAX_CONCURRENT: usize = 2;
/// Size of the chunks that are read and sent.
const CHUNK_BYTES: usize = 256 << 10;
const INDEX_HEADER: HeaderName = HeaderName::from_static("tepui-backup-index");

/// Handles one backup request.
pub(crate) async fn handle(app: &App, method: &Method) -> Result<Response, HttpError> {
    if method != Method::GET {
        return Err(error::method_not_allowed("GET", method));
    }
    let permit = acquire_permit(&app.backup_permits)?;
    let backup = app.replica.backup().await;
    let backup =
        backup.map_err(|error| HttpError::unavailable(format!("failed to create a backup: {error}")))?;
    let (bytes, index) = (backup.info().bytes, backup.info().last.map_or(0, |last| last.index));
    let mut response = Response::new(stream_body(&backup, permit));
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CONTENT_LENGTH, HeaderValue::from(bytes));
    headers.insert(INDEX_HEADER, HeaderValue::from(index));
    Ok(response)
}

fn acquire_permit(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, HttpError> {
    let busy =
        || HttpError::unavailable(format!("{MAX_CONCURRENT} backups are already in progress; retry later"));
    permits.clone().try_acquire_owned().map_err(|_| busy())
}

/// Streams the backup. Each chunk is read on a blocking thread once the previous one has been sent.
fn stream_body(backup: &Backup, permit: OwnedSemaphorePermit) -> Body {
    let chunks = futures::stream::try_unfold((backup.reader(), permit), |(mut input, permit)| async move {
        let read = tokio::task::spawn_blocking(move || {
            let mut chunk = vec![0; CHUNK_BYTES];
            let length = input.read(&mut chunk)?;
            chunk.truncate(length);
            Ok::<_, std::io::Error>((chunk, input))
        });
        let (chunk, input) = read.await.map_err(std::io::Error::other)??;
        if chunk.is_empty() {
            return Ok::<_, std::io::Error>(None);
        }
        Ok(Some((Bytes::from(chunk), (input, permit))))
    });
    Body::from_stream(chunks)
}
