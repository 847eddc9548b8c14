//! Upload protocol for one artifact: ask a master to confirm it, send the content if that master lacks it, and poll
//! until a majority has it. Every step is idempotent, so after a failure the next master starts over.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use tepui_proto::MediaType;
use tokio::io::AsyncReadExt;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::io::ReaderStream;

use super::local_file::CHUNK_BYTES;
use super::{ArtifactError, ArtifactId, LocalFile};
use crate::leader_call::CallError;
use crate::operator::{Client, OperatorError};
use crate::transport::{Answer, Request, Transport, TransportError};

/// Longer than a master waits for the other masters.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);
/// An upload is aborted if the master neither reads nor responds for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// While an upload stalls, the master is asked at this interval whether it still accepts it.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// How long one master may report that it is busy or still copying.
const PENDING_TIMEOUT: Duration = Duration::from_mins(15);
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// A smaller file is hashed in about the time of a request.
const MIN_CHECKED_BYTES: u64 = 16 << 20;

/// A file and the size that it had when it was hashed.
type Content<'a> = (&'a LocalFile, u64);

/// Fails if every master refuses a file of this size. Any other obstacle may not apply to content that they have.
pub(super) async fn check_size(client: &Client, name: &str, bytes: u64) -> Result<(), ArtifactError> {
    if bytes < MIN_CHECKED_BYTES {
        return Ok(());
    }

    // No content has this hash, so a master checks whether it would accept the upload.
    let path = format!("/tepui/v1/artifacts/{:064}?bytes={bytes}", 0);
    let confirm = Request::post(path, MediaType::Json, Bytes::new()).answer_within(CHECK_INTERVAL);

    client.get_master().await?;
    let mut refusal = None;
    for master in client.caller().detector().masters() {
        match client.caller().transport().send(&master, &confirm).await {
            Ok(response) if response.status == 413 => {
                refusal = Some(format!("{master}: {}", response.reason()))
            }
            _ => return Ok(()),
        }
    }
    refusal.map_or(Ok(()), |reason| Err(ArtifactError::NotStored { name: name.to_owned(), reason }))
}

/// Returns once a majority of the masters has the artifact. Without `content`, one of them must have it already.
pub(super) async fn store(
    client: &Client,
    id: ArtifactId,
    name: &str,
    content: Option<Content<'_>>,
) -> Result<(), ArtifactError> {
    // The response names all masters, of which the caller may know only one.
    client.get_master().await?;
    let detector = client.caller().detector();
    let transport = client.caller().transport();
    let mut masters = detector.masters();
    let leader = detector.leader();
    masters.sort_by_key(|master| Some(master) != leader.as_ref());

    let not_stored = |reason| ArtifactError::NotStored { name: name.to_owned(), reason };
    let mut deadline = None;
    loop {
        let mut rejections = BTreeMap::new();
        let mut unreachable = Vec::new();
        for master in &masters {
            match store_at(transport, master, id, content).await? {
                Ok(response) if response.status == 200 => return Ok(()),
                Ok(response) if matches!(response.status, 401 | 403) => {
                    let refused = CallError::Refused { status: response.status, reason: response.reason() };
                    return Err(OperatorError::Call(refused).into());
                }
                Ok(response) if matches!(response.status, 202 | 429) => {
                    return Err(not_stored(format!("{master} was still busy after {PENDING_TIMEOUT:?}")));
                }
                Ok(response) if response.status == 400 => return Err(not_stored(response.reason())),
                Ok(response) if response.status == 404 => {
                    rejections.entry(404).or_insert(format!("{master} has no artifact store; upgrade it"));
                }
                Ok(response) => {
                    rejections.entry(response.status).or_insert(format!("{master}: {}", response.reason()));
                }
                Err(error) => unreachable.push(error.to_string()),
            }
        }

        let is_final =
            unreachable.is_empty() && rejections.keys().all(|status| matches!(status, 404 | 410 | 413 | 507));
        // The time for retries starts after the first round, however long its transfers took.
        if is_final || Instant::now() >= *deadline.get_or_insert_with(|| client.deadline()) {
            return Err(match rejections.keys().copied().collect::<Vec<_>>()[..] {
                [404] => ArtifactError::Unsupported,
                [410] | [404, 410] => ArtifactError::Missing(name.to_owned()),
                _ => not_stored(rejections.into_values().chain(unreachable).collect::<Vec<_>>().join("; ")),
            });
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Runs the protocol with one master and returns its last response. The outer error is a local one.
async fn store_at(
    transport: &Transport,
    master: &str,
    id: ArtifactId,
    content: Option<Content<'_>>,
) -> Result<Result<Answer, TransportError>, ArtifactError> {
    let query = content.map(|(_, bytes)| format!("?bytes={bytes}")).unwrap_or_default();
    let confirm = Request::post(id.to_path() + &query, MediaType::Json, Bytes::new());
    let confirm = confirm.answer_within(RESPONSE_TIMEOUT);

    let mut deadline = None;
    loop {
        let mut response = transport.send(master, &confirm).await;
        if let (Ok(Answer { status: 410, .. }), Some(content)) = (&response, content) {
            response = send_content(transport, master, id, content).await?;
        }

        let deadline = *deadline.get_or_insert_with(|| Instant::now() + PENDING_TIMEOUT);
        if !matches!(response, Ok(Answer { status: 202 | 429, .. })) || Instant::now() >= deadline {
            return Ok(response);
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn send_content(
    transport: &Transport,
    master: &str,
    id: ArtifactId,
    (file, bytes): Content<'_>,
) -> Result<Result<Answer, TransportError>, ArtifactError> {
    let unreadable = |cause| file.to_read_error(cause);
    let input = tokio::fs::File::open(&file.path).await.map_err(unreadable)?;
    if input.metadata().await.map_err(unreadable)?.len() != bytes {
        return Err(unreadable(std::io::Error::other("its size changed during the upload")));
    }

    let progress = Arc::new(Notify::new());
    let reporter = progress.clone();
    let chunks = ReaderStream::with_capacity(input.take(bytes), CHUNK_BYTES);
    let body = reqwest::Body::wrap_stream(chunks.inspect(move |_| reporter.notify_one()));

    let path = id.to_path();
    Ok(tokio::select! {
        response = transport.put(master, &path, bytes, body) => response,
        outcome = Box::pin(watch_upload(transport, master, id, &progress)) => outcome,
    })
}

/// Resolves when an upload is to be given up. A master whose link drops large packets can still refuse a small request.
async fn watch_upload(
    transport: &Transport,
    master: &str,
    id: ArtifactId,
    progress: &Notify,
) -> Result<Answer, TransportError> {
    let check = Request::post(id.to_path(), MediaType::Json, Bytes::new()).answer_within(CHECK_INTERVAL);
    let mut progress_at = Instant::now();

    while progress_at.elapsed() < STALL_TIMEOUT {
        if timeout(CHECK_INTERVAL, progress.notified()).await.is_ok() {
            progress_at = Instant::now();
        } else if let Ok(refusal @ Answer { status: 503, .. }) = transport.send(master, &check).await {
            return Ok(refusal);
        }
    }

    Err(TransportError::Unknown {
        address: master.to_owned(),
        reason: format!("the upload made no progress for {STALL_TIMEOUT:?}"),
    })
}
