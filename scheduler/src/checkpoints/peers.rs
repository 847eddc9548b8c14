//! Client of the other masters' checkpoint stores, for one repair pass. Masters only pull, and only from members.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use futures::StreamExt;
use hyper::{Method, StatusCode};
use sha2::{Digest, Sha256};
use tepui_checkpoints::protocol::{
    self, CHECKSUM_HEADER, Inventory, MASTER_HEADER, MasterView, PATH, RefusalBody,
};
use tepui_checkpoints::{Checksum, FileId, Refusal};
use tepui_raft_store::{Fault, NodeId};
use tepui_std_ext::sync::lock;
use tepui_tls::Mode;
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tokio::time::timeout;

use super::store::{CheckpointStore, run_blocking};
use crate::secret::Secret;

/// Request header that marks a master's request, with the result of [`derive_peer_token`].
pub(crate) const PEER_HEADER: &str = "tepui-checkpoint-peer";
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_MESSAGE_BYTES: usize = 256 << 20;

/// Returns the token with which a master without a certificate proves that it has the cluster secret.
pub(crate) fn derive_peer_token(secret: Option<&Secret>) -> String {
    let secret = secret.map_or("", Secret::expose);
    hex::encode(Sha256::new().chain_update(PEER_HEADER).chain_update(secret).finalize())
}

pub(super) struct PeerClient {
    pub(super) addresses: BTreeMap<NodeId, String>,
    client: reqwest::Client,
    scheme: &'static str,
    token: String,
    /// Masters that have failed to respond, and are not asked again in this pass.
    silent: Mutex<BTreeSet<NodeId>>,
}

impl PeerClient {
    pub(super) fn new(store: &CheckpointStore, view: &MasterView) -> Result<Self, Refusal> {
        let mut addresses = view.voters.clone();
        addresses.extend(view.learners.clone());
        addresses.remove(&view.node);

        // Such a master begins its responses, and would then hold up the pass for a long timeout with each.
        let mut impaired = store.replica.health().members;
        impaired.retain(|_, member| member.fault == Some(Fault::LargePackets));

        let builder =
            client_builder(ProxyPolicy::Direct, TlsPolicy::masters(&store.tls), TimeoutPolicy::PerRequest)
                .redirect(reqwest::redirect::Policy::none());
        Ok(Self {
            addresses,
            client: builder.build().map_err(unavailable)?,
            scheme: if store.tls.mode() == Mode::Off { "http" } else { "https" },
            token: derive_peer_token(store.secret.as_ref()),
            silent: Mutex::new(impaired.into_keys().collect()),
        })
    }

    pub(super) async fn fetch_inventory(&self, node: NodeId, digests: &str) -> Result<Inventory, Refusal> {
        let response = self.send(node, Method::POST, PATH, digests).await?;
        // An older release has no store.
        if response.status() == StatusCode::NOT_FOUND {
            return Ok(Inventory::default());
        }

        let message = read_message(check_response(node, response).await?).await?;
        run_blocking(move || protocol::decode(&message)).await
    }

    pub(super) async fn fetch_file(&self, node: NodeId, file: &FileId) -> Result<(Checksum, Body), Refusal> {
        let response = self.send(node, Method::GET, &format!("{PATH}/{file}"), "").await?;
        let response = check_response(node, response).await?;

        let checksum = Checksum {
            bytes: protocol::decode(get_header(&response, "content-length"))?,
            crc32c: protocol::decode(get_header(&response, CHECKSUM_HEADER))?,
        };
        Ok((checksum, Body::from_stream(response.bytes_stream().fuse())))
    }

    async fn send(
        &self,
        node: NodeId,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<reqwest::Response, Refusal> {
        let address = match self.addresses.get(&node) {
            Some(address) if !lock(&self.silent).contains(&node) => address,
            _ => return Err(unavailable(format!("master {node} does not respond"))),
        };

        let request = self.client.request(method, format!("{}://{address}{path}", self.scheme));
        let request = request.header(PEER_HEADER, &self.token).body(body.to_owned());
        let failure = match timeout(RESPONSE_TIMEOUT, request.send()).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) => unavailable(error),
            Err(_) => unavailable(format!("master {node} has not responded within {RESPONSE_TIMEOUT:?}")),
        };

        lock(&self.silent).insert(node);
        Err(failure)
    }
}

async fn check_response(node: NodeId, response: reqwest::Response) -> Result<reqwest::Response, Refusal> {
    let status = response.status();
    if status != StatusCode::OK {
        return Err(match protocol::decode::<RefusalBody>(&read_message(response).await?) {
            Ok(body) => body.refusal,
            Err(_) => unavailable(format!("master {node} has responded with {status}")),
        });
    }

    // A master that has taken over the address of another must not be counted for both.
    let master: MasterView = protocol::decode(get_header(&response, MASTER_HEADER))?;
    if master.node != node {
        return Err(unavailable(format!("master {} has the address of master {node}", master.node)));
    }
    Ok(response)
}

async fn read_message(response: reqwest::Response) -> Result<bytes::Bytes, Refusal> {
    let message = to_bytes(Body::from_stream(response.bytes_stream()), MAX_MESSAGE_BYTES);
    timeout(MESSAGE_TIMEOUT, message).await.map_err(unavailable)?.map_err(unavailable)
}

fn get_header<'a>(response: &'a reqwest::Response, name: &str) -> &'a [u8] {
    response.headers().get(name).map(|value| value.as_bytes()).unwrap_or_default()
}

fn unavailable(reason: impl ToString) -> Refusal {
    Refusal::Unavailable(reason.to_string())
}
