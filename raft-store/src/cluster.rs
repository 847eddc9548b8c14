//! Cluster identity and peer authentication.
//!
//! The replica that bootstraps the cluster generates the cluster ID, and every other replica adopts it once. Each peer
//! request carries identifying headers (`Greeting`). A request is rejected if it comes from another cluster, is
//! addressed to another replica or lacks the secret.

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use tokio::sync::Mutex;

use crate::config::NodeId;
use crate::error::BootstrapError;
use crate::levels::Levels;
use crate::log::{Identity, LogStore};
use crate::roster::{Expelled, Roster};
use crate::seat::Incarnation;

/// Identifying headers of a peer request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Greeting {
    pub(crate) cluster_id: String,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) secret: Option<String>,
    /// Feature level of the sender's build, if it reports one.
    pub(crate) level: Option<u32>,
    /// Incarnation of the sender's data directory. Older versions do not send it.
    pub(crate) incarnation: Option<Incarnation>,
    /// Incarnation that the sender expects the recipient to have, if known.
    pub(crate) expects: Option<Incarnation>,
}

/// Reason for rejecting a peer request.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("incomplete peer request headers: {0}")]
    Incomplete(&'static str),
    #[error("the secret does not match")]
    Secret,
    #[error("this is replica {here}, not {to}")]
    NotMe { here: NodeId, to: NodeId },
    #[error("the sender has the same node ID as this replica")]
    Myself,
    #[error("this replica belongs to cluster {here}, not to {theirs}")]
    OtherCluster { here: String, theirs: String },
    #[error("replica {0} was removed from the cluster")]
    Removed(NodeId),
    #[error("replica {0} is bound to another data directory: its disk was lost, wiped or replaced")]
    OtherFolder(NodeId),
    #[error("this replica's data directory is not the one that the sender expects")]
    NotThisFolder,
    #[error("failed to store the cluster ID: {0}")]
    Storage(String),
}

/// Cluster identity of this replica. Clones share state.
#[derive(Clone)]
pub(crate) struct Cluster {
    shared: Arc<Shared>,
}

struct Shared {
    node_id: NodeId,
    secret: Option<String>,
    levels: Levels,
    log: LogStore,
    id: ArcSwapOption<String>,
    /// Held while the cluster ID is being assigned.
    giving: Mutex<()>,
}

impl Cluster {
    pub(crate) fn new(node_id: NodeId, secret: Option<String>, log: LogStore) -> Cluster {
        Self::of_level(node_id, secret, log, 0)
    }

    /// Like `new`, with the feature level of this build.
    pub(crate) fn of_level(node_id: NodeId, secret: Option<String>, log: LogStore, level: u32) -> Cluster {
        let id = log.identity().and_then(|identity| identity.cluster_id).map(Arc::new);
        let levels = Levels::new(node_id, level);
        let id = ArcSwapOption::from(id);
        let shared = Shared { node_id, secret, levels, log, id, giving: Mutex::new(()) };
        Cluster { shared: Arc::new(shared) }
    }

    pub(crate) fn id(&self) -> Option<String> {
        self.shared.id.load().as_ref().map(|id| id.as_ref().clone())
    }

    /// Returns the cluster that this replica permanently belongs to. Returns `None` while it has only an ID that it
    /// generated itself: its bootstrap was interrupted and can still be completed.
    pub(crate) fn joined(&self) -> Option<String> {
        let log = &self.shared.log;
        let begun_here = log.identity().is_some_and(|identity| identity.created_here);
        self.id().filter(|_| !(begun_here && log.is_pristine()))
    }

    /// Returns whether `secret` is the cluster secret.
    pub(crate) fn knows(&self, secret: Option<&str>) -> bool {
        same_secret(secret, self.shared.secret.as_deref())
    }

    /// Returns the headers for a request to a peer, or `None` if this replica has no cluster yet.
    pub(crate) fn greet(
        &self,
        to: NodeId,
        incarnation: Incarnation,
        expects: Option<Incarnation>,
    ) -> Option<Greeting> {
        let cluster_id = self.id()?;
        let Shared { node_id, secret, levels, .. } = &*self.shared;
        let (from, secret) = (*node_id, secret.clone());
        let level = Some(levels.own());
        Some(Greeting { cluster_id, from, to, secret, level, incarnation: Some(incarnation), expects })
    }

    /// Returns the last reported feature level of each replica.
    pub(crate) fn levels(&self) -> &Levels {
        &self.shared.levels
    }

    /// Validates the headers of a peer request. A replica without a cluster adopts the cluster ID of the first valid
    /// request.
    pub(crate) async fn check(&self, greeting: &Greeting, roster: &Roster) -> Result<(), Refusal> {
        let shared = &self.shared;
        if !self.knows(greeting.secret.as_deref()) {
            return Err(Refusal::Secret);
        }
        if greeting.to != shared.node_id {
            return Err(Refusal::NotMe { here: shared.node_id, to: greeting.to });
        }
        if greeting.from == shared.node_id {
            return Err(Refusal::Myself);
        }
        if greeting.cluster_id.is_empty() {
            return Err(Refusal::Incomplete("no cluster ID"));
        }
        if let Some(here) = shared.id.load().as_ref() {
            compare(here, &greeting.cluster_id)?;
            welcome(greeting, roster)?;
            shared.levels.heard(greeting.from, greeting.level);
            return Ok(());
        }
        // Adopt the cluster ID only after checking that the request is meant for this incarnation.
        welcome(greeting, roster)?;
        let _giving = shared.giving.lock().await;
        if let Some(here) = shared.id.load().as_ref() {
            return compare(here, &greeting.cluster_id);
        }
        self.give(&greeting.cluster_id, false).await.map_err(|e| Refusal::Storage(e.to_string()))?;
        tracing::info!(cluster = %greeting.cluster_id, from = greeting.from, "joined a cluster");
        Ok(())
    }

    /// Generates the ID of a new cluster. Returns the same ID again until an entry or a vote is stored, so that an
    /// interrupted bootstrap can be completed.
    pub(crate) async fn create(&self) -> Result<String, BootstrapError> {
        let _giving = self.shared.giving.lock().await;
        if let Some(cluster_id) = self.joined() {
            return Err(BootstrapError::AlreadyBootstrapped { cluster_id });
        }
        if let Some(cluster_id) = self.id() {
            return Ok(cluster_id);
        }
        let cluster_id = crate::chance::name();
        self.give(&cluster_id, true).await.map_err(|e| BootstrapError::Failed(e.to_string()))?;
        Ok(cluster_id)
    }

    async fn give(&self, cluster_id: &str, created_here: bool) -> std::io::Result<()> {
        let identity =
            Identity { node_id: self.shared.node_id, cluster_id: Some(cluster_id.to_owned()), created_here };
        self.shared.log.save_identity(identity).await?;
        self.shared.id.store(Some(Arc::new(cluster_id.to_owned())));
        Ok(())
    }
}

/// Checks that the sender was not removed and that the incarnations of both sides are the expected ones.
fn welcome(greeting: &Greeting, roster: &Roster) -> Result<(), Refusal> {
    let from = greeting.from;
    if greeting.expects.is_some_and(|expected| expected != roster.incarnation()) {
        roster.expel(Expelled::OtherFolder, &format!("according to replica {from}"));
        return Err(Refusal::NotThisFolder);
    }
    if roster.is_removed(from) {
        return Err(Refusal::Removed(from));
    }
    if greeting.incarnation.is_some_and(|incarnation| !roster.hear(from, incarnation)) {
        return Err(Refusal::OtherFolder(from));
    }
    Ok(())
}

fn compare(here: &str, theirs: &str) -> Result<(), Refusal> {
    if here == theirs {
        return Ok(());
    }
    Err(Refusal::OtherCluster { here: here.to_owned(), theirs: theirs.to_owned() })
}

/// Compares secrets in constant time, so that timing does not reveal how many bytes matched.
fn same_secret(shown: Option<&str>, expected: Option<&str>) -> bool {
    let (shown, expected) = (shown.unwrap_or_default().as_bytes(), expected.unwrap_or_default().as_bytes());
    let differences = shown.iter().zip(expected).fold(0, |acc, (a, b)| acc | (a ^ b));
    shown.len() == expected.len() && differences == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_must_match_exactly() {
        for (shown, expected, same) in [
            (None, None, true),
            (Some("a"), Some("a"), true),
            (Some("a"), None, false),
            (None, Some("a"), false),
            (Some("ab"), Some("a"), false),
            (Some("b"), Some("a"), false),
        ] {
            assert_eq!(same_secret(shown, expected), same, "{shown:?} {expected:?}");
        }
    }
}
