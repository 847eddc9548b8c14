//! Peer queries: size-limited, opaque requests that another replica's state machine handles.
//!
//! Queries use a separate HTTP client, so that they delay neither entries nor heartbeats.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;

use super::{header, path};
use crate::cluster::Cluster;
use crate::config::{NodeId, Peer};
use crate::error::AskError;
use crate::machine::Machine;
use crate::roster::Roster;

/// Maximum size of a query and of its response, in bytes.
pub(crate) const MAX_QUESTION: usize = 1 << 20;

/// Client for peer queries.
pub(crate) struct Asker {
    client: reqwest::Client,
    cluster: Cluster,
    roster: Roster,
}

impl Asker {
    pub(crate) fn new(cluster: Cluster, roster: Roster) -> Result<Asker, reqwest::Error> {
        // Fails if the process has already installed a provider; any provider will do.
        drop(rustls::crypto::ring::default_provider().install_default());
        let client =
            reqwest::Client::builder().no_proxy().http2_prior_knowledge().tls_certs_only([]).build()?;
        Ok(Asker { client, cluster, roster })
    }

    pub(crate) async fn ask(
        &self,
        target: NodeId,
        peer: &Peer,
        question: Bytes,
        within: Duration,
    ) -> Result<Bytes, AskError> {
        let failed = |e: reqwest::Error| AskError(e.to_string());
        let greeting = self.cluster.greet(target, self.roster.incarnation(), self.roster.bound(target, None));
        let greeting =
            greeting.ok_or_else(|| AskError("this replica has not joined a cluster yet".to_owned()))?;
        let mut request = self
            .client
            .post(format!("http://{}{}", peer.peer_addr, path::ASK))
            .header(header::CLUSTER, greeting.cluster_id)
            .header(header::FROM, greeting.from)
            .header(header::TO, greeting.to)
            .timeout(within);
        for (name, folder) in
            [(header::INCARNATION, greeting.incarnation), (header::EXPECTS, greeting.expects)]
        {
            if let Some(folder) = folder {
                request = request.header(name, folder.to_string());
            }
        }
        if let Some(secret) = greeting.secret {
            request = request.header(header::SECRET, secret);
        }
        let answer = request.body(question).send().await.map_err(failed)?;
        let status = answer.status();
        if status != reqwest::StatusCode::OK {
            return Err(AskError(format!("replica {target} responded with {status}")));
        }
        match answer.content_length() {
            Some(bytes) if bytes > MAX_QUESTION as u64 => {
                Err(AskError(format!("the response of {bytes} bytes is too large")))
            }
            None => Err(AskError("the response has no Content-Length".to_owned())),
            Some(_) => answer.bytes().await.map_err(failed),
        }
    }
}

/// Handler of peer queries.
#[derive(Clone)]
pub(crate) struct Answerer(pub(crate) Arc<Mutex<Box<dyn Machine>>>);

impl Answerer {
    /// Queries the state machine on a blocking thread, since `apply` may hold its lock.
    pub(crate) async fn answer(&self, question: Bytes) -> Option<Bytes> {
        let machine = Arc::clone(&self.0);
        let work = move || machine.lock().unwrap_or_else(PoisonError::into_inner).answer(&question);
        crate::blocking::run(work).await.ok()
    }
}
