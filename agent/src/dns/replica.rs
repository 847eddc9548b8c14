//! Zone replica: follows the leader's zone with a long poll, and keeps it in a file for a start without masters.
//!
//! The zone never expires. While no leader is reachable, the last known addresses are the best available.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use prost::Message;
use rand::RngExt;
use reqwest::{Method, StatusCode};
use tepui_backoff::Backoff;
use tepui_proto::dns::zone::{MAX_WAIT_SECS, PATH, VERSION_PARAMETER, ZoneUpdate};
use tepui_std_ext::fs::AtomicWrite;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::zone::Zone;
use crate::config::Secret;
use crate::error::format_error_chain;
use crate::security::Security;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(MAX_WAIT_SECS + 30);
const RETRY_BACKOFF: Backoff = Backoff { first: Duration::from_millis(100), max: Duration::from_secs(10) };
/// Above the largest zone that a master builds.
const MAX_UPDATE_BYTES: usize = 128 << 20;
/// Time between two writes of the file: one second, and another for each of these bytes, up to a limit.
const STORE_BYTES_PER_SEC: usize = 100_000;
const MAX_STORE_INTERVAL: Duration = Duration::from_secs(30);

pub(crate) struct ZoneSource {
    /// The master that the agent is registered with.
    pub(crate) master: watch::Receiver<Option<Arc<String>>>,
    pub(crate) security: Arc<Security>,
    pub(crate) secret: Option<Secret>,
}

#[derive(Debug, thiserror::Error)]
enum TransferError {
    #[error("{}", format_error_chain(.0))]
    Request(#[from] reqwest::Error),
    #[error("the master responded with {0}")]
    Rejected(StatusCode),
    #[error("the zone exceeds {MAX_UPDATE_BYTES} bytes")]
    TooLarge,
    #[error("malformed zone: {0}")]
    Malformed(#[from] prost::DecodeError),
}

impl ZoneSource {
    /// Keeps the zone current. Runs until it is dropped.
    pub(super) async fn follow(self, zone: &watch::Sender<Zone>) {
        let mut masters = self.master.clone();
        let mut clients = self.security.watch_client();
        loop {
            let master = masters.borrow_and_update().clone();
            let polling = async {
                if let Some(master) = &master {
                    self.poll_master(master, zone).await;
                }
                std::future::pending::<()>().await;
            };

            // A waiting request would not notice that its master or its connection is gone.
            let changed = tokio::select! {
                () = polling => Ok(()),
                changed = masters.changed() => changed,
                changed = clients.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
        }
    }

    /// Returns only if the master has no zone.
    async fn poll_master(&self, master: &str, zone: &watch::Sender<Zone>) {
        let mut delay = RETRY_BACKOFF.first;
        loop {
            let version = zone.borrow().version().to_owned();
            match self.fetch(master, &version).await {
                Ok(Some(update)) => {
                    zone.send_modify(|zone| zone.apply(update));
                    delay = RETRY_BACKOFF.first;
                    continue;
                }
                Ok(None) => delay = RETRY_BACKOFF.first,
                Err(TransferError::Rejected(StatusCode::NOT_FOUND)) => {
                    tracing::info!(master, "the leading master serves no DNS names; upgrade the masters");
                    return;
                }
                Err(error) => {
                    // Failures are normal while the leader changes, so only one that persists is logged, once.
                    let next_delay = RETRY_BACKOFF.next_delay(delay);
                    if next_delay == RETRY_BACKOFF.max && delay != RETRY_BACKOFF.max {
                        tracing::warn!(master, %error, "failed to update the DNS names; serving the last known ones");
                    }
                    delay = next_delay;
                }
            }

            let jittered = rand::rng().random_range(delay / 2..=delay);
            sleep(jittered).await;
        }
    }

    /// Waits for a change. Returns `None` if there was none.
    async fn fetch(&self, master: &str, version: &str) -> Result<Option<ZoneUpdate>, TransferError> {
        let client = self.security.client();
        let secret = if client.is_tls { None } else { self.secret.as_ref() };
        let path = format!("{PATH}?{VERSION_PARAMETER}={version}");
        let mut response =
            client.request(Method::GET, master, &path, secret).timeout(REQUEST_TIMEOUT).send().await?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::NO_CONTENT => return Ok(None),
            status => return Err(TransferError::Rejected(status)),
        }

        let mut body = Vec::new();
        while let Some(chunk) = response.chunk().await? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_UPDATE_BYTES {
                return Err(TransferError::TooLarge);
            }
        }
        Ok(Some(ZoneUpdate::decode(&body[..])?))
    }
}

/// Reads the stored zone. Without a usable one, the zone is empty until a master sends it. Blocking.
pub(super) fn load(path: &Path) -> Zone {
    let mut zone = Zone::default();
    match std::fs::read(path).and_then(|bytes| decode_file(&bytes)) {
        Ok(update) => zone.apply(update),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => tracing::warn!(path = %path.display(), %error, "failed to read the stored DNS names"),
    }
    zone
}

/// The file ends with a checksum. A corrupt zone with an intact version would never be replaced.
fn decode_file(bytes: &[u8]) -> io::Result<ZoneUpdate> {
    match bytes.split_last_chunk::<4>() {
        Some((body, checksum)) if crc32c::crc32c(body).to_le_bytes() == *checksum => {
            ZoneUpdate::decode(body).map_err(io::Error::other)
        }
        _ => Err(io::Error::other("the file is corrupt")),
    }
}

/// Writes the zone after each change, and a last time when the agent stops.
pub(super) async fn store(mut zone: watch::Receiver<Zone>, path: PathBuf, stop: CancellationToken) {
    let mut has_failed = false;
    let mut has_file = path.exists();
    loop {
        tokio::select! {
            biased;
            Ok(()) = zone.changed() => {}
            () = stop.cancelled() => return,
        }
        // Most clusters have no services.
        if zone.borrow().is_empty() && !has_file {
            continue;
        }
        has_file = true;

        let mut bytes = zone.borrow_and_update().to_update().encode_to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
        let interval =
            Duration::from_secs(1 + (bytes.len() / STORE_BYTES_PER_SEC) as u64).min(MAX_STORE_INTERVAL);
        let target = path.clone();
        let written = tokio::task::spawn_blocking(move || AtomicWrite::new(&target).write(&bytes)).await;

        match written.map_err(io::Error::other).flatten() {
            Ok(()) => has_failed = false,
            Err(_) if stop.is_cancelled() => return,
            Err(error) => {
                if !std::mem::replace(&mut has_failed, true) {
                    tracing::warn!(path = %path.display(), %error, "failed to store the DNS names; retrying");
                }
                zone.mark_changed();
            }
        }
        stop.run_until_cancelled(sleep(interval)).await;
    }
}
