//! Startup survey: a replica compares its history with each other voter's before it takes part in Raft.
//!
//! Each side sends its last committed entry, and the one that is ahead looks the other's up in its log.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::storage::RaftLogReader;
use serde::{Deserialize, Serialize};

use super::guard::HistoryGuard;
use crate::codec::{self, LogIdRecord};
use crate::config::NodeId;
use crate::log::LogStore;
use crate::membership::record::MemberRecord;
use crate::network::Network;
use crate::types::Raft;

const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A replica's last committed entry.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CommitPoint {
    id: Option<LogIdRecord>,
    /// `None` if the entry is purged. A leader that has forgotten its term gives the same IDs to other entries.
    checksum: Option<u32>,
}

#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(crate) struct SurveyResponse {
    pub(crate) point: CommitPoint,
    /// Whether the requester's entry conflicts with the responder's log.
    pub(crate) has_conflict: bool,
}

/// Returns whether no log can hold both entries.
pub(super) fn are_forked(first: LogIdRecord, second: LogIdRecord) -> bool {
    // Along one log, the order of the IDs, which begin with the leader, is that of the indexes.
    first.cmp(&second) != first.index.cmp(&second.index)
}

/// Compares a peer's committed entry with the local log.
pub(super) async fn compare(log: &LogStore, theirs: CommitPoint) -> io::Result<SurveyResponse> {
    let point = read_commit_point(log).await?;
    let has_conflict = match (point.id, theirs.id, theirs.checksum) {
        (Some(own), Some(other), _) if are_forked(own, other) => true,
        // Only a log that holds the committed entry is known to be right before it.
        (Some(own), Some(other), Some(checksum)) if other <= own && point.checksum.is_some() => {
            read_checksum(log, other.index).await?.is_some_and(|found| found != (other, checksum))
        }
        _ => false,
    };
    Ok(SurveyResponse { point, has_conflict })
}

async fn read_commit_point(log: &LogStore) -> io::Result<CommitPoint> {
    let (_, Some(id)) = log.vote_and_committed() else { return Ok(CommitPoint::default()) };
    let found = read_checksum(log, id.index).await?.filter(|(found, _)| *found == id);
    Ok(CommitPoint { id: Some(id), checksum: found.map(|(_, checksum)| checksum) })
}

async fn read_checksum(log: &LogStore, index: u64) -> io::Result<Option<(LogIdRecord, u32)>> {
    let entries = log.clone().try_get_log_entries(index..=index).await?;
    Ok(entries.first().map(|entry| (entry.log_id.into(), crc32c::crc32c(&codec::encode_entry(entry)))))
}

pub(crate) struct StartupSurvey {
    pub(crate) raft: Raft,
    pub(crate) log: LogStore,
    pub(crate) history: Arc<HistoryGuard>,
    pub(crate) network: Network,
    pub(crate) request_timeout: Duration,
}

impl StartupSurvey {
    /// Runs until all voters have responded, or there is a leader.
    pub(crate) async fn run(self) {
        let Some(mut awaited) = self.list_other_voters().await else { return };

        while self.history.is_surveying() {
            let results = join_all(awaited.iter().map(|(id, record)| self.ask(*id, record))).await;
            awaited.retain(|(id, _)| !results.contains(&Some(*id)));

            self.history.record_round(awaited.iter().map(|(id, _)| *id).collect());
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Asks Raft itself, because its metrics are empty at first.
    async fn list_other_voters(&self) -> Option<Vec<(NodeId, MemberRecord)>> {
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let request = self.raft.external_request(move |state| {
            let _canceled = sender.send(state.membership_state.effective().membership().clone());
        });
        request.await.ok()?;

        let membership: crate::types::Membership = receiver.await.ok()?;
        let others = membership.voter_ids().filter(|id| id != self.raft.node_id());
        others.map(|id| Some((id, membership.get_node(&id)?.clone()))).collect()
    }

    /// Returns `id` if that voter has responded.
    async fn ask(&self, id: NodeId, record: &MemberRecord) -> Option<NodeId> {
        let point = read_commit_point(&self.log).await.ok()?;
        let response = self.network.send_survey(id, record, point, self.request_timeout).await?;
        let local = compare(&self.log, response.point).await.ok()?;

        if response.has_conflict || local.has_conflict {
            self.history.record_conflict(id);
        }
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_forked_if_their_leaders_and_indexes_disagree() {
        let own = LogIdRecord { term: 3, node: 2, index: 10 };
        for (term, node, index, expected) in [
            (3, 2, 10, false),
            (3, 2, 9, false),
            (2, 3, 9, false),
            (4, 1, 11, false),
            (3, 1, 10, true),
            (4, 1, 10, true),
            (4, 1, 9, true),
            (2, 3, 11, true),
        ] {
            let other = LogIdRecord { term, node, index };
            assert_eq!([are_forked(own, other), are_forked(other, own)], [expected; 2], "{other:?}");
        }
    }
}
