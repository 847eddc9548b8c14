//! Discovery of a job's WAL servers, and the HTTP client that reads and replicates their WALs.
//!
//! Each WAL server writes an endpoint file to the shared checkpoint directory. Requests are authenticated with the job
//! key, which is stored there too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tepui_sdk::transport::install_crypto;

use crate::files::{FileFault, hex_sha256, remove_if_present};
use crate::job::Job;
use crate::place::Place;
use crate::wire::auth::JobKey;

/// Subdirectory of the checkpoint directory that holds the endpoint files.
const CARDS: &str = "receivers";
/// A WAL server that does not accept a connection within this time is unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// The endpoint of a WAL server, as stored in its endpoint file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Depot {
    /// Disk ID. Successive processes may serve the same disk.
    pub(crate) id: String,
    /// `host:port`.
    pub(crate) address: String,
    /// The agent whose disk holds the WALs.
    pub(crate) agent: String,
    /// The address on which it accepts senders, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) listens: Option<String>,
}

/// Status of one WAL, as listed by a WAL server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogInfo {
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) closed: bool,
    /// The responding process is appending to it.
    pub(crate) writing: bool,
}

/// A failed request to a WAL server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DepotError {
    #[error("{address} is unreachable: {reason}")]
    Away { address: String, reason: String },
    #[error("{address} returned status {status}: {reason}")]
    Refused { address: String, status: u16, reason: String },
}

/// Client for all WAL servers of one job.
#[derive(Clone)]
pub(crate) struct Depots {
    checkpoint: PathBuf,
    job: String,
    http: reqwest::Client,
}

impl Depots {
    /// Creates the client.
    ///
    /// # Errors
    /// If the HTTP client cannot be built.
    pub(crate) fn new(job: &Job) -> Result<Self, reqwest::Error> {
        install_crypto();
        let http = reqwest::Client::builder()
            // The client uses no TLS. Without this, building it fails on a host that has no CA certificates.
            .tls_certs_only([])
            .no_proxy()
            .retry(reqwest::retry::never())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(ANSWER_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        Ok(Self { checkpoint: job.checkpoint.path.clone(), job: job.name.clone(), http })
    }

    /// Returns the bearer token for one WAL server. It is valid only for this disk ID at this address.
    ///
    /// # Errors
    /// If the job key cannot be read.
    pub(super) fn token(&self, id: &str, address: &str) -> Result<String, FileFault> {
        Ok(JobKey::load(&Place::local(&self.checkpoint))?.mac(&["depot", &self.job, id, address]))
    }

    /// Writes an endpoint file and replaces older ones of the same agent, which has a new disk or a new serving
    /// process.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn announce(&self, depot: &Depot) -> Result<(), FileFault> {
        let folder = self.checkpoint.join(CARDS);
        std::fs::create_dir_all(&folder).map_err(FileFault::io("create directory", &folder))?;
        let path = folder.join(format!("{}.json", depot.id));
        let draft = folder.join(format!(".{}-{}", depot.id, uuid::Uuid::new_v4().simple()));
        let text = serde_json::to_vec(depot).expect("plain data always serializes to JSON");
        std::fs::write(&draft, text)
            .and_then(|()| std::fs::rename(&draft, &path))
            .map_err(FileFault::io("write", &path))?;
        for old in self.known()?.into_iter().filter(|old| old.agent == depot.agent && old.id != depot.id) {
            remove_if_present(&folder.join(format!("{}.json", old.id)))?;
        }
        Ok(())
    }

    /// Returns all endpoints, including those of unreachable servers. Blocks briefly.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub(crate) fn known(&self) -> Result<Vec<Depot>, FileFault> {
        known(&self.checkpoint)
    }

    pub(crate) async fn list(&self, depot: &Depot) -> Result<Vec<LogInfo>, DepotError> {
        // A slow server counts as unreachable for now.
        let answer = self.ask(depot, self.http.get(self.url(depot, "")).timeout(LIST_TIMEOUT)).await?;
        serde_json::from_slice(&answer).map_err(|error| away(depot, &error))
    }

    /// Returns bytes `from` to `to` of a WAL, or fewer if this replica is shorter.
    pub(crate) async fn read(
        &self,
        depot: &Depot,
        log: &str,
        from: u64,
        to: u64,
    ) -> Result<Bytes, DepotError> {
        let url = format!("{}?from={from}&to={to}", self.url(depot, log));
        self.ask(depot, self.http.get(url)).await
    }

    pub(super) async fn append(
        &self,
        depot: &Depot,
        log: &str,
        at: u64,
        blocks: Bytes,
    ) -> Result<(), DepotError> {
        self.post(depot, format!("{}?at={at}", self.url(depot, log)), blocks).await
    }

    /// Completes a replica that has `at` bytes with the rest, read from another replica.
    pub(crate) async fn complete(
        &self,
        depot: &Depot,
        log: &str,
        at: u64,
        bytes: Bytes,
    ) -> Result<(), DepotError> {
        self.post(depot, format!("{}?at={at}&complete=true", self.url(depot, log)), bytes).await
    }

    /// Uploads one piece of a full copy of a WAL of `size` bytes.
    pub(crate) async fn copy(
        &self,
        depot: &Depot,
        log: &str,
        at: u64,
        size: u64,
        bytes: Bytes,
    ) -> Result<(), DepotError> {
        self.post(depot, format!("{}?at={at}&size={size}", self.url(depot, log)), bytes).await
    }

    async fn post(&self, depot: &Depot, url: String, bytes: Bytes) -> Result<(), DepotError> {
        let hash = hex_sha256(&bytes);
        self.ask(depot, self.http.post(url).header("tepui-sha256", hash).body(bytes)).await.map(drop)
    }

    /// Closes a WAL permanently and returns its size.
    pub(crate) async fn close(&self, depot: &Depot, log: &str) -> Result<u64, DepotError> {
        let answer = self.ask(depot, self.http.post(format!("{}/close", self.url(depot, log)))).await?;
        serde_json::from_slice(&answer).map_err(|error| away(depot, &error))
    }

    /// Deletes a WAL.
    pub(crate) async fn forget(&self, depot: &Depot, log: &str) -> Result<(), DepotError> {
        self.ask(depot, self.http.delete(self.url(depot, log))).await.map(drop)
    }

    fn url(&self, depot: &Depot, log: &str) -> String {
        let base = format!("http://{}/{}/logs", depot.address, depot.id);
        if log.is_empty() { base } else { format!("{base}/{log}") }
    }

    async fn ask(&self, depot: &Depot, request: reqwest::RequestBuilder) -> Result<Bytes, DepotError> {
        let token = self.token(&depot.id, &depot.address).map_err(|error| away(depot, &error))?;
        let answer = request.bearer_auth(token).send().await.map_err(|error| away(depot, &error))?;
        let status = answer.status();
        let body = answer.bytes().await.map_err(|error| away(depot, &error))?;
        if status.is_success() {
            return Ok(body);
        }
        let reason = String::from_utf8_lossy(&body).chars().take(200).collect();
        Err(DepotError::Refused { address: depot.address.clone(), status: status.as_u16(), reason })
    }
}

/// Returns the endpoints in a checkpoint directory: one per disk that holds or has held WALs of the job.
///
/// # Errors
/// If the directory cannot be read.
pub(crate) fn known(checkpoint: &Path) -> Result<Vec<Depot>, FileFault> {
    let folder = checkpoint.join(CARDS);
    let entries = match std::fs::read_dir(&folder) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(FileFault::io("read", &folder))?,
    };
    let mut depots = BTreeMap::new();
    for entry in entries {
        let path = entry.map_err(FileFault::io("read", &folder))?.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        // Skip a file that is being replaced; it reappears shortly.
        let depot = std::fs::read(&path).ok().and_then(|text| serde_json::from_slice::<Depot>(&text).ok());
        if let Some(depot) = depot {
            depots.insert(depot.id.clone(), depot);
        }
    }
    Ok(depots.into_values().collect())
}

fn away(depot: &Depot, error: &dyn std::error::Error) -> DepotError {
    let mut reason = error.to_string();
    if let Some(source) = error.source() {
        reason = format!("{reason}: {source}");
    }
    DepotError::Away { address: depot.address.clone(), reason }
}
