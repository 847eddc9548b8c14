//! Artifact replication: counts the voters that hold an artifact, and copies artifacts from other masters.
//!
//! Masters only pull, and only from members of the cluster, so content enters the store through a client's upload
//! alone. A copy runs in the background and callers poll it, which keeps every request short whatever the file's size.
//!
//! Requests do not use the HTTP client factory. Each opens its own connection in the cluster's current TLS mode, which
//! changes at run time, so no pooled connection outlives a mode. Nor do they use the reverse proxy's client, which
//! buffers a response: an artifact is streamed to disk.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use axum::response::Response;
use hyper::client::conn::http1;
use hyper::header::HOST;
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use rand::seq::SliceRandom;
use tepui_proto::artifact::{ArtifactId, TOKEN_HEADER};
use tepui_raft_store::NodeId;
use tepui_std_ext::sync::lock;
use tepui_tls::{Alpn, Expect, MaybeTls, Mode};
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;

use super::{ArtifactError, ArtifactStore, MAX_COPIES, acquire, run_blocking};

/// How long a request waits for a copy before it reports it as pending.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for another master's response, excluding the content of an artifact.
const PEER_TIMEOUT: Duration = Duration::from_secs(10);
/// A copy that was verified longer ago than this is read again before it counts towards a majority.
const MAX_VERIFICATION_AGE: Duration = Duration::from_mins(5);
const MAX_REASON_BYTES: usize = 4096;

/// The result of a copy, once it has ended.
pub(super) type CopyOutcome = watch::Receiver<Option<Result<(), ArtifactError>>>;

/// Whether an artifact has reached the disks in question.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Durability {
    Stored,
    /// It is being copied; the caller should ask again.
    Pending,
}

impl ArtifactStore {
    /// Asks all members to hold an artifact of this master, and reports whether a majority of the voters does.
    pub(crate) async fn replicate(self: &Arc<Self>, id: ArtifactId) -> Result<Durability, ArtifactError> {
        self.disk.renew(id).ok_or(ArtifactError::Missing)?;
        let permit = Arc::new(acquire(&self.quorum_checks)?);

        // A majority of an outdated membership would mean nothing.
        self.replica.wait_caught_up().await.map_err(|error| {
            ArtifactError::Unavailable(format!("failed to reach a majority of the masters: {error}"))
        })?;
        let members = self.replica.members().borrow().list.clone();
        let majority = members.values().filter(|member| member.voter).count() / 2 + 1;

        let (sender, mut responses) = mpsc::channel(members.len().max(1));
        for (node, member) in members.clone() {
            let store = self.clone();
            let sender = sender.clone();
            let permit = permit.clone();
            // In the background, so that the slowest members are asked too.
            self.spawn(async move {
                let response = if node == store.node_id {
                    store.hold(id, None).await
                } else {
                    store.ask_to_hold(id, node, &member.peer.api_addr).await
                };
                if member.voter {
                    let _already_decided = sender.try_send((member.peer.api_addr, response));
                }
                drop(permit);
            });
        }
        drop(sender);

        let mut stored = 0;
        let mut pending = 0;
        let mut failures = Vec::new();
        while stored < majority
            && let Some((address, response)) = responses.recv().await
        {
            match response {
                Ok(Durability::Stored) => stored += 1,
                Ok(Durability::Pending) => pending += 1,
                Err(error) => failures.push(format!("{address}: {error}")),
            }
        }

        if stored >= majority && self.replica.members().borrow().list == members {
            return Ok(Durability::Stored);
        }
        if stored + pending >= majority {
            return Ok(Durability::Pending);
        }

        // If this master's copy is corrupt or unreadable, the client must send the content again.
        self.disk.renew(id).filter(|copy| !copy.is_unreadable).ok_or(ArtifactError::Missing)?;
        let failures = failures.join("; ");
        Err(ArtifactError::Unavailable(format!(
            "the file is on {stored} of the {majority} masters that make a majority ({failures})"
        )))
    }

    /// Makes this master hold a verified copy with a new grace period. `source` is a member that has one.
    pub(crate) async fn hold(
        self: &Arc<Self>,
        id: ArtifactId,
        source: Option<NodeId>,
    ) -> Result<Durability, ArtifactError> {
        match timeout(POLL_TIMEOUT, self.ensure_copy(id, source)).await {
            Err(_) | Ok(Err(ArtifactError::Busy)) => Ok(Durability::Pending),
            Ok(result) => result.map(|()| Durability::Stored),
        }
    }

    /// Waits until this master has a verified copy. The work continues if the future is dropped.
    pub(super) async fn ensure_copy(
        self: &Arc<Self>,
        id: ArtifactId,
        source: Option<NodeId>,
    ) -> Result<(), ArtifactError> {
        let disk = self.disk.clone();
        let copy = run_blocking(move || Ok(disk.renew_on_disk(id))).await?;
        if copy.and_then(|copy| copy.verified_at).is_some_and(|at| at.elapsed() < MAX_VERIFICATION_AGE) {
            return Ok(());
        }

        let mut outcome = self.start_copy(id, source)?;
        let result = outcome.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
        result.unwrap_or_else(|| Err(ArtifactError::Unavailable("the master is stopping".to_owned())))
    }

    /// Starts to verify or else copy an artifact, unless that is in progress.
    fn start_copy(
        self: &Arc<Self>,
        id: ArtifactId,
        source: Option<NodeId>,
    ) -> Result<CopyOutcome, ArtifactError> {
        let mut copies = lock(&self.copies);
        if let Some(outcome) = copies.get(&id) {
            return Ok(outcome.clone());
        }
        if copies.len() >= MAX_COPIES {
            return Err(ArtifactError::Busy);
        }

        let store = self.clone();
        let (sender, outcome) = watch::channel(None);
        copies.insert(id, outcome.clone());
        self.spawn(async move {
            let result = match store.verify(id, None).await {
                Ok(()) => Ok(()),
                Err(_) => store.pull(id, source).await,
            };
            lock(&store.copies).remove(&id);
            sender.send_replace(Some(result));
        });
        Ok(outcome)
    }

    /// Downloads an artifact from `source`, or else from any other member.
    async fn pull(&self, id: ArtifactId, source: Option<NodeId>) -> Result<(), ArtifactError> {
        let members = self.replica.members().borrow().list.clone();
        let mut peers: Vec<_> = members.into_iter().filter(|(node, _)| *node != self.node_id).collect();
        peers.shuffle(&mut rand::rng());
        let health = self.replica.health().members;
        let has_fault = |node: &NodeId| health.get(node).is_some_and(|member| member.fault.is_some());
        peers.sort_by_key(|(node, _)| (has_fault(node), Some(*node) != source));

        let mut failure = ArtifactError::Missing;
        for (_, member) in peers {
            match self.pull_from(id, &member.peer.api_addr).await {
                Ok(()) => return Ok(()),
                Err(ArtifactError::Missing) => {}
                // Another source would not help.
                Err(
                    error @ (ArtifactError::TooLarge { .. }
                    | ArtifactError::Full { .. }
                    | ArtifactError::NoSpace { .. }
                    | ArtifactError::Disk(_)),
                ) => return Err(error),
                // A busy member has the artifact, so a later attempt can succeed.
                Err(_) if matches!(failure, ArtifactError::Busy) => {}
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn pull_from(&self, id: ArtifactId, address: &str) -> Result<(), ArtifactError> {
        let body = self.send(Method::GET, address, id, "").await?.into_body();
        let bytes = body.size_hint().exact().ok_or(ArtifactError::Length)?;
        self.receive(id, bytes, body, None, ()).await
    }

    async fn ask_to_hold(
        &self,
        id: ArtifactId,
        node: NodeId,
        address: &str,
    ) -> Result<Durability, ArtifactError> {
        let mut query = format!("?node={node}&source={}", self.node_id);
        if let Some(role) = self.disk.owners.find(id) {
            query += &format!("&owner={}", hex::encode(role));
        }

        let status = self.send(Method::POST, address, id, &query).await?.status();
        Ok(if status == StatusCode::OK { Durability::Stored } else { Durability::Pending })
    }

    /// Sends a request to another master on a new connection, and returns the response if it is a success.
    pub(super) async fn send(
        &self,
        method: Method,
        address: &str,
        id: ArtifactId,
        query: &str,
    ) -> Result<Response, ArtifactError> {
        let exchange = async {
            let stream = tepui_tls::resolver::connect(address).await?;
            stream.set_nodelay(true)?;
            let stream = match self.tls.mode() {
                Mode::Off => MaybeTls::Plain(stream),
                Mode::Mixed | Mode::Strict => self.tls.connect(stream, Expect::Master, Alpn::Http1).await?,
            };

            let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            // It ends when the response is consumed or dropped, and the response reports its errors.
            self.spawn(async move { drop(connection.await) });

            let mut request = hyper::Request::builder().method(method).uri(id.to_path() + query);
            if let Some(secret) = &self.secret {
                request = request.header(TOKEN_HEADER, id.sign(secret.expose()));
            }
            let request = request.header(HOST, address).body(Body::empty())?;
            let response = sender.send_request(request).await?.map(Body::new);

            match response.status() {
                StatusCode::OK | StatusCode::ACCEPTED => anyhow::Ok(Ok(response)),
                StatusCode::GONE => Ok(Err(ArtifactError::Missing)),
                StatusCode::TOO_MANY_REQUESTS => Ok(Err(ArtifactError::Busy)),
                StatusCode::NOT_FOUND => anyhow::bail!("its release has no artifact store; upgrade it"),
                _ => {
                    let reason = axum::body::to_bytes(response.into_body(), MAX_REASON_BYTES).await?;
                    anyhow::bail!("{}", String::from_utf8_lossy(&reason))
                }
            }
        };

        match timeout(PEER_TIMEOUT, exchange).await {
            Ok(Ok(response)) => response,
            Ok(Err(error)) => Err(ArtifactError::Unavailable(error.to_string())),
            Err(_) => Err(ArtifactError::Unavailable(format!("no response within {PEER_TIMEOUT:?}"))),
        }
    }
}
