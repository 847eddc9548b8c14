//! Where the logs of a job are, for whoever reads or copies them. Each process that has some leaves a card in the checkpoint folder, which all
//! of them see; the job's key, which lies there as well, opens their doors.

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

/// The folder of the cards, below that of the checkpoint.
const CARDS: &str = "receivers";
/// A depot that does not answer for this long is away.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

/// Says where a depot is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Depot {
    /// Of its disk, which may be served by one process after the other.
    pub(crate) id: String,
    /// `host:port`.
    pub(crate) address: String,
    /// The agent on whose disk the logs are.
    pub(crate) agent: String,
    /// Where senders reach it, if they do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) listens: Option<String>,
}

/// What a depot says of one log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LogInfo {
    pub(crate) name: String,
    pub(crate) size: u64,
    pub(crate) closed: bool,
    /// This very process adds to it.
    pub(crate) writing: bool,
}

/// What came of asking a depot.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DepotError {
    #[error("{address} does not answer: {reason}")]
    Away { address: String, reason: String },
    #[error("{address} says {status}: {reason}")]
    Refused { address: String, status: u16, reason: String },
}

/// All depots of one job.
#[derive(Clone)]
pub(crate) struct Depots {
    checkpoint: PathBuf,
    job: String,
    http: reqwest::Client,
}

impl Depots {
    /// # Errors
    /// If no HTTP client can be made.
    pub(crate) fn new(job: &Job) -> Result<Self, reqwest::Error> {
        install_crypto();
        let http = reqwest::Client::builder()
            // It speaks no TLS, and could otherwise not be made on a host without certificates.
            .tls_certs_only([])
            .no_proxy()
            .retry(reqwest::retry::never())
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(ANSWER_TIMEOUT)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        Ok(Self { checkpoint: job.checkpoint.path.clone(), job: job.name.clone(), http })
    }

    /// Returns what has to be shown to a depot. It opens no other one, and none once the address is somebody else's.
    ///
    /// # Errors
    /// If the job's key cannot be read.
    pub(super) fn token(&self, id: &str, address: &str) -> Result<String, FileFault> {
        Ok(JobKey::load(&Place::local(&self.checkpoint))?.mac(&["depot", &self.job, id, address]))
    }

    /// Leaves a card, in the place of an older one of the same agent: it has another disk now, or another process serves it.
    ///
    /// # Errors
    /// If it cannot be written.
    pub(super) fn announce(&self, depot: &Depot) -> Result<(), FileFault> {
        let folder = self.checkpoint.join(CARDS);
        std::fs::create_dir_all(&folder).map_err(FileFault::io("create folder", &folder))?;
        let path = folder.join(format!("{}.json", depot.id));
        let draft = folder.join(format!(".{}-{}", depot.id, uuid::Uuid::new_v4().simple()));
        let text = serde_json::to_vec(depot).expect("plain data always has a JSON form");
        std::fs::write(&draft, text)
            .and_then(|()| std::fs::rename(&draft, &path))
            .map_err(FileFault::io("write", &path))?;
        for old in self.known()?.into_iter().filter(|old| old.agent == depot.agent && old.id != depot.id) {
            remove_if_present(&folder.join(format!("{}.json", old.id)))?;
        }
        Ok(())
    }

    /// Returns all cards, those of depots that are away included. Blocking, but short.
    ///
    /// # Errors
    /// If the folder cannot be read.
    pub(crate) fn known(&self) -> Result<Vec<Depot>, FileFault> {
        known(&self.checkpoint)
    }

    pub(crate) async fn list(&self, depot: &Depot) -> Result<Vec<LogInfo>, DepotError> {
        // Whoever is only slow is away for now.
        let answer = self.ask(depot, self.http.get(self.url(depot, "")).timeout(LIST_TIMEOUT)).await?;
        serde_json::from_slice(&answer).map_err(|error| away(depot, &error))
    }

    /// Returns bytes `from` to `to` of a log; fewer if it is shorter there.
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

    /// Adds what another depot has of a log, beyond the `at` bytes that this one has.
    pub(crate) async fn complete(
        &self,
        depot: &Depot,
        log: &str,
        at: u64,
        bytes: Bytes,
    ) -> Result<(), DepotError> {
        self.post(depot, format!("{}?at={at}&complete=true", self.url(depot, log)), bytes).await
    }

    /// Adds a piece of a copy of a whole log, which has `size` bytes.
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

    /// Closes a log for good; returns its size.
    pub(crate) async fn close(&self, depot: &Depot, log: &str) -> Result<u64, DepotError> {
        let answer = self.ask(depot, self.http.post(format!("{}/close", self.url(depot, log)))).await?;
        serde_json::from_slice(&answer).map_err(|error| away(depot, &error))
    }

    /// Removes a log.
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

/// Returns the cards that lie in a checkpoint folder: one for each disk that has something of the job, or had it.
///
/// # Errors
/// If the folder cannot be read.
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
        // One that is being replaced is there again in a moment.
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
