//! Discovery of a job's WAL servers, and the HTTP client that reads and replicates their WALs.
//!
//! Each WAL server writes an endpoint file to the shared checkpoint directory. Requests are authenticated with the job
//! key, which is stored there too.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tepui_tls::{Alpn, Expect, Tls};

use crate::job::Job;
use crate::storage::{FileFault, StorageLocation, hex_sha256, remove_if_present};
use crate::wire::auth::JobKey;

/// Subdirectory of the checkpoint directory that holds the endpoint files.
const ENDPOINTS_DIR: &str = "receivers";
/// A WAL server that does not accept a connection within this time is unreachable.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Shorter than the idle timeout of the server.
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The endpoint of a WAL server, as stored in its endpoint file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WalEndpoint {
    /// Disk ID. Successive processes may serve the same disk.
    pub(crate) id: String,
    /// `host:port`.
    pub(crate) address: String,
    /// The agent whose disk holds the WALs.
    pub(crate) agent: String,
    /// The address on which it accepts senders, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) listens: Option<String>,
    /// Whether the server requires mutual TLS.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) tls: bool,
}

/// Status of one WAL, as listed by a WAL server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct WalInfo {
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) closed: bool,
    /// The responding process is appending to it.
    pub(crate) writing: bool,
}

/// A failed request to a WAL server.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WalClientError {
    #[error("{address} is unreachable: {reason}")]
    Unreachable { address: String, reason: String },
    #[error("{address} returned status {status}: {reason}")]
    Rejected { address: String, status: u16, reason: String },
}

/// Client for all WAL servers of one job.
#[derive(Clone)]
pub(crate) struct WalClient {
    checkpoint: PathBuf,
    job: String,
    http: reqwest::Client,
    tls: Tls,
}

impl WalClient {
    /// Creates the client.
    ///
    /// # Errors
    /// If the HTTP client cannot be built.
    pub(crate) fn new(job: &Job) -> Result<Self, reqwest::Error> {
        let tls = Tls::new();
        let http = reqwest::Client::builder()
            .tls_backend_preconfigured(tls.client_config(Expect::AnyHost, Alpn::Http1))
            .pool_idle_timeout(POOL_IDLE_TIMEOUT)
            .no_proxy()
            .retry(reqwest::retry::never())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(REQUEST_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        Ok(Self { checkpoint: job.checkpoint.path.clone(), job: job.name.clone(), http, tls })
    }

    /// Returns the job's TLS settings. The job key is read at the first call, since it may not exist earlier.
    pub(super) fn load_tls(&self) -> Result<Tls, FileFault> {
        if !self.tls.has_certificate() {
            JobKey::load(&StorageLocation::local(&self.checkpoint))?.configure_tls(&self.tls);
        }
        Ok(self.tls.clone())
    }

    /// Returns the bearer token for one WAL server. It is valid only for this disk ID at this address.
    ///
    /// # Errors
    /// If the job key cannot be read.
    pub(super) fn token(&self, id: &str, address: &str) -> Result<String, FileFault> {
        Ok(JobKey::load(&StorageLocation::local(&self.checkpoint))?.mac(&["depot", &self.job, id, address]))
    }

    /// Writes an endpoint file and replaces older ones of the same agent, which has a new disk or a new serving
    /// process.
    ///
    /// # Errors
    /// If the file cannot be written.
    pub(super) fn announce(&self, endpoint: &WalEndpoint) -> Result<(), FileFault> {
        let dir = self.checkpoint.join(ENDPOINTS_DIR);
        std::fs::create_dir_all(&dir).map_err(FileFault::io("create directory", &dir))?;
        let path = dir.join(format!("{}.json", endpoint.id));
        let temp_path = dir.join(format!(".{}-{}", endpoint.id, uuid::Uuid::new_v4().simple()));
        let text = serde_json::to_vec(endpoint).expect("plain data always serializes to JSON");
        std::fs::write(&temp_path, text)
            .and_then(|()| std::fs::rename(&temp_path, &path))
            .map_err(FileFault::io("write", &path))?;
        for old in
            self.endpoints()?.into_iter().filter(|old| old.agent == endpoint.agent && old.id != endpoint.id)
        {
            remove_if_present(&dir.join(format!("{}.json", old.id)))?;
        }
        Ok(())
    }

    /// Returns all endpoints, including those of unreachable servers. Blocks briefly.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub(crate) fn endpoints(&self) -> Result<Vec<WalEndpoint>, FileFault> {
        read_endpoints(&self.checkpoint)
    }

    pub(crate) async fn list(&self, endpoint: &WalEndpoint) -> Result<Vec<WalInfo>, WalClientError> {
        // A slow server counts as unreachable for now.
        let response =
            self.send(endpoint, self.http.get(self.url(endpoint, "")).timeout(LIST_TIMEOUT)).await?;
        serde_json::from_slice(&response).map_err(|error| unreachable_error(endpoint, &error))
    }

    /// Returns bytes `from` to `to` of a WAL, or fewer if this replica is shorter.
    pub(crate) async fn read(
        &self,
        endpoint: &WalEndpoint,
        log: &str,
        from: u64,
        to: u64,
    ) -> Result<Bytes, WalClientError> {
        let url = format!("{}?from={from}&to={to}", self.url(endpoint, log));
        self.send(endpoint, self.http.get(url)).await
    }

    pub(super) async fn append(
        &self,
        endpoint: &WalEndpoint,
        log: &str,
        at: u64,
        blocks: Bytes,
    ) -> Result<(), WalClientError> {
        self.post(endpoint, format!("{}?at={at}", self.url(endpoint, log)), blocks).await
    }

    /// Completes a replica that has `at` bytes with the rest, read from another replica.
    pub(crate) async fn complete(
        &self,
        endpoint: &WalEndpoint,
        log: &str,
        at: u64,
        bytes: Bytes,
    ) -> Result<(), WalClientError> {
        self.post(endpoint, format!("{}?at={at}&complete=true", self.url(endpoint, log)), bytes).await
    }

    /// Uploads one piece of a full copy of a WAL of `size` bytes.
    pub(crate) async fn copy(
        &self,
        endpoint: &WalEndpoint,
        log: &str,
        at: u64,
        size: u64,
        bytes: Bytes,
    ) -> Result<(), WalClientError> {
        self.post(endpoint, format!("{}?at={at}&size={size}", self.url(endpoint, log)), bytes).await
    }

    async fn post(&self, endpoint: &WalEndpoint, url: String, bytes: Bytes) -> Result<(), WalClientError> {
        let hash = hex_sha256(&bytes);
        self.send(endpoint, self.http.post(url).header("tepui-sha256", hash).body(bytes)).await.map(drop)
    }

    /// Closes a WAL permanently and returns its size.
    pub(crate) async fn close(&self, endpoint: &WalEndpoint, log: &str) -> Result<u64, WalClientError> {
        let response =
            self.send(endpoint, self.http.post(format!("{}/close", self.url(endpoint, log)))).await?;
        serde_json::from_slice(&response).map_err(|error| unreachable_error(endpoint, &error))
    }

    /// Deletes a WAL.
    pub(crate) async fn delete(&self, endpoint: &WalEndpoint, log: &str) -> Result<(), WalClientError> {
        self.send(endpoint, self.http.delete(self.url(endpoint, log))).await.map(drop)
    }

    fn url(&self, endpoint: &WalEndpoint, log: &str) -> String {
        let scheme = if endpoint.tls { "https" } else { "http" };
        let base = format!("{scheme}://{}/{}/logs", endpoint.address, endpoint.id);
        if log.is_empty() { base } else { format!("{base}/{log}") }
    }

    async fn send(
        &self,
        endpoint: &WalEndpoint,
        request: reqwest::RequestBuilder,
    ) -> Result<Bytes, WalClientError> {
        if endpoint.tls {
            self.load_tls().map_err(|error| unreachable_error(endpoint, &error))?;
        }
        let token = self
            .token(&endpoint.id, &endpoint.address)
            .map_err(|error| unreachable_error(endpoint, &error))?;
        let response =
            request.bearer_auth(token).send().await.map_err(|error| unreachable_error(endpoint, &error))?;
        let status = response.status();
        let body = response.bytes().await.map_err(|error| unreachable_error(endpoint, &error))?;
        if status.is_success() {
            return Ok(body);
        }
        let reason = String::from_utf8_lossy(&body).chars().take(200).collect();
        Err(WalClientError::Rejected { address: endpoint.address.clone(), status: status.as_u16(), reason })
    }
}

/// Returns the endpoints in a checkpoint directory: one per disk that holds or has held WALs of the job.
///
/// # Errors
/// If the directory cannot be read.
pub(crate) fn read_endpoints(checkpoint: &Path) -> Result<Vec<WalEndpoint>, FileFault> {
    let dir = checkpoint.join(ENDPOINTS_DIR);
    let entries = match std::fs::read_dir(&dir) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(FileFault::io("read", &dir))?,
    };
    let mut endpoints = BTreeMap::new();
    for entry in entries {
        let path = entry.map_err(FileFault::io("read", &dir))?.path();
        if path.extension().is_none_or(|extension| extension != "json") {
            continue;
        }
        // Skip a file that is being replaced; it reappears shortly.
        let endpoint =
            std::fs::read(&path).ok().and_then(|text| serde_json::from_slice::<WalEndpoint>(&text).ok());
        if let Some(endpoint) = endpoint {
            endpoints.insert(endpoint.id.clone(), endpoint);
        }
    }
    Ok(endpoints.into_values().collect())
}

fn unreachable_error(endpoint: &WalEndpoint, error: &dyn std::error::Error) -> WalClientError {
    let mut reason = error.to_string();
    if let Some(source) = error.source() {
        reason = format!("{reason}: {source}");
    }
    WalClientError::Unreachable { address: endpoint.address.clone(), reason }
}
