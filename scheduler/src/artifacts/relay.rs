//! Artifacts that only other masters have. A client of a load balancer cannot choose its master, so any master must
//! serve an artifact as soon as its upload has been acknowledged.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use hyper::Method;
use tepui_proto::artifact::ArtifactId;
use tepui_raft_store::NodeId;
use tokio::time::timeout;

use super::{ArtifactError, ArtifactStore, Durability, acquire};

/// How long another master may take to begin its response.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

impl ArtifactStore {
    /// Returns the size and content of another master's copy. That master paces and limits the download.
    pub(crate) async fn download_elsewhere(&self, id: ArtifactId) -> Result<(u64, Body), ArtifactError> {
        let (_, body) = self.find_copy(id).await?;
        let bytes = body.size_hint().exact().ok_or(ArtifactError::Length)?;
        // A body that knows its size would be buffered.
        Ok((bytes, Body::from_stream(body.into_data_stream())))
    }

    /// Copies an artifact from another master, and then continues like [`Self::replicate`].
    pub(crate) async fn replicate_from_elsewhere(
        self: &Arc<Self>,
        id: ArtifactId,
    ) -> Result<Durability, ArtifactError> {
        let source = match self.find_copy(id).await {
            Ok((source, _)) => source,
            Err(ArtifactError::Busy) => return Err(ArtifactError::Busy),
            // The client can upload it.
            Err(_) => return Err(ArtifactError::Missing),
        };

        match self.hold(id, Some(source)).await? {
            Durability::Stored => self.replicate(id).await,
            Durability::Pending => Ok(Durability::Pending),
        }
    }

    /// Asks all other members at once, and returns the first that has the artifact, with its content.
    async fn find_copy(&self, id: ArtifactId) -> Result<(NodeId, Body), ArtifactError> {
        let _permit = acquire(&self.quorum_checks)?;
        let members = self.replica.members().borrow().list.clone();
        let mut searches = FuturesUnordered::new();
        for (node, member) in members.iter().filter(|(node, _)| **node != self.node_id) {
            let request = timeout(SEARCH_TIMEOUT, self.send(Method::GET, &member.peer.api_addr, id, ""));
            searches.push(async move { (*node, member.voter, request.await) });
        }

        let mut silent_voters = 0;
        let mut is_busy = false;
        while let Some((node, is_voter, result)) = searches.next().await {
            match result {
                Ok(Ok(response)) => return Ok((node, response.into_body())),
                Ok(Err(ArtifactError::Missing)) => {}
                Ok(Err(ArtifactError::Busy)) => is_busy = true,
                Ok(Err(_)) | Err(_) => silent_voters += usize::from(is_voter),
            }
        }

        // An acknowledged artifact is on a majority of the voters.
        let majority = members.values().filter(|member| member.voter).count() / 2 + 1;
        if is_busy {
            Err(ArtifactError::Busy)
        } else if silent_voters >= majority {
            Err(ArtifactError::Unavailable(
                "the masters that may have the artifact do not respond".to_owned(),
            ))
        } else {
            Err(ArtifactError::Missing)
        }
    }
}
