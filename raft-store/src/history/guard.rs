//! History guard: checks every peer message before Raft sees it, and fences this replica on proof of a lost history.
//!
//! ```text
//! starting ── first round ──▶ surveyed ── accepts a leader, or is accepted ──▶ active
//! ```
//!
//! Until it is active, a replica takes proof from any peer. Afterwards it takes it only from its leader or its
//! followers, so that a replica that restarts on the other side of a fork does not stop a working majority.

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use tepui_std_ext::sync::lock;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::boundaries::TermBoundaries;
use super::fence::{self, FenceReason};
use super::serials::SerialVector;
use super::survey::{self, CommitPoint, SurveyResponse, are_forked};
use crate::config::{Config, NodeId};
use crate::error::OpenError;
use crate::fatal::FatalReporter;
use crate::log::LogStore;
use crate::membership::view::MembershipView;
use crate::types::{LogId, Vote};

/// How long a starting replica waits for all voters. It must not wait for ever, because a majority has to suffice.
const SURVEY_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a diverged replica keeps refusing requests before it stops, so that the leader learns why.
const DIVERGED_LINGER: Duration = Duration::from_millis(500);

/// Why a message must not reach Raft, or leave this replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HistoryRefusal {
    #[error("this replica is comparing its history with the other voters")]
    Surveying,
    #[error("this replica and replica {0} have committed different entries")]
    Conflict(NodeId),
    #[error("this replica is fenced: {0}")]
    Fenced(FenceReason),
}

#[derive(PartialEq, Eq)]
enum StartupPhase {
    Starting,
    /// With the voters that have not responded.
    Surveyed(BTreeSet<NodeId>),
    Active,
}

pub(crate) struct HistoryGuard {
    node_id: NodeId,
    dir: PathBuf,
    log: LogStore,
    view: MembershipView,
    fatal: FatalReporter,
    /// Set on first use, so that the replay of a long log does not use up the time.
    survey_deadline: OnceLock<Instant>,
    phase: Mutex<StartupPhase>,
    /// Members whose committed entries conflict with this replica's.
    diverged: Mutex<BTreeSet<NodeId>>,
    fence: OnceLock<FenceReason>,
    fenced: Notify,
}

impl HistoryGuard {
    pub(crate) fn new(
        config: &Config,
        log: LogStore,
        view: MembershipView,
        fatal: FatalReporter,
    ) -> Result<Arc<Self>, OpenError> {
        let phase =
            if log.is_pristine() { StartupPhase::Surveyed(BTreeSet::new()) } else { StartupPhase::Starting };
        Ok(Arc::new(Self {
            node_id: config.node_id,
            dir: config.dir.clone(),
            log,
            view,
            fatal,
            survey_deadline: OnceLock::new(),
            phase: Mutex::new(phase),
            diverged: Mutex::new(fence::read_conflicts(&config.dir)?),
            fence: OnceLock::new(),
            fenced: Notify::new(),
        }))
    }

    /// Returns the serials to send, including this replica's own.
    pub(crate) fn serials(&self) -> SerialVector {
        self.log.peer_serials().with(self.view.incarnation(), self.log.commit_serial())
    }

    pub(crate) fn term_boundaries(&self) -> TermBoundaries {
        self.log.term_boundaries()
    }

    pub(crate) fn diverged_members(&self) -> BTreeSet<NodeId> {
        let mut diverged = lock(&self.diverged);
        diverged.retain(|id| !self.view.is_removed(*id));
        diverged.clone()
    }

    pub(crate) fn ensure_unfenced(&self) -> Result<(), HistoryRefusal> {
        self.fence.get().map_or(Ok(()), |reason| Err(HistoryRefusal::Fenced(*reason)))
    }

    /// Checks the serials of any peer's request or response.
    pub(crate) fn admit_message(&self, from: NodeId, serials: &SerialVector) -> Result<(), HistoryRefusal> {
        let is_active = *lock(&self.phase) == StartupPhase::Active;
        if is_active || lock(&self.diverged).contains(&from) {
            return self.ensure_unfenced();
        }
        self.check_own_serial(from, serials)
    }

    /// Decides whether this replica may vote for `peer`, or ask for its vote.
    pub(crate) fn admit_election(&self, peer: NodeId) -> Result<(), HistoryRefusal> {
        if lock(&self.diverged).contains(&peer) {
            return Err(HistoryRefusal::Conflict(peer));
        }
        if self.is_surveying() && !self.is_survey_overdue() {
            return Err(HistoryRefusal::Surveying);
        }
        self.ensure_unfenced()
    }

    /// Decides whether a leader's entries may reach Raft. `ids` are entries of that leader's log.
    pub(crate) fn admit_leader(
        &self,
        vote: Vote,
        mut ids: impl Iterator<Item = LogId>,
        serials: &SerialVector,
    ) -> Result<(), HistoryRefusal> {
        let leader = vote.leader_id.node_id;
        let is_awaited = match &*lock(&self.phase) {
            StartupPhase::Starting => true,
            StartupPhase::Surveyed(awaited) => awaited.contains(&leader),
            StartupPhase::Active => false,
        };
        if is_awaited && !self.is_survey_overdue() {
            return Err(HistoryRefusal::Surveying);
        }

        // Raft rejects a deposed leader, whose log may rightly lack committed entries.
        let (_, committed) = self.log.vote_and_committed();
        if self.is_deposed(vote) {
            return Ok(());
        }

        // Openraft assumes that everything up to its commit index matches, and would append to the wrong history.
        let is_forked = committed.is_some_and(|committed| ids.any(|id| are_forked(committed, id.into())));
        if is_forked || lock(&self.diverged).contains(&leader) {
            return Err(self.fence(FenceReason::Diverged, leader));
        }
        self.record_replication(leader, serials)
    }

    /// Decides whether a leader's snapshot, which ends with `last`, may replace this replica's state.
    pub(crate) fn admit_snapshot(
        &self,
        vote: Vote,
        last: LogId,
        boundaries: &TermBoundaries,
        serials: &SerialVector,
    ) -> Result<(), HistoryRefusal> {
        let mut own = self.log.term_boundaries();
        if let (_, Some(committed)) = self.log.vote_and_committed() {
            own.insert(committed, None);
        }
        if own.conflicts_with(boundaries) {
            self.record_conflict(vote.leader_id.node_id);
        }

        self.admit_leader(vote, std::iter::once(last), serials)?;
        if !self.is_deposed(vote) {
            self.log.update_term_boundaries(|stored| stored.extend(boundaries));
        }
        Ok(())
    }

    /// Checks and remembers the serials from this replica's leader or follower.
    pub(crate) fn record_replication(
        &self,
        from: NodeId,
        serials: &SerialVector,
    ) -> Result<(), HistoryRefusal> {
        self.check_own_serial(from, serials)?;
        *lock(&self.phase) = StartupPhase::Active;

        let peers = self.view.peer_incarnations();
        if !peers.is_empty() {
            self.log.merge_peer_serials(serials, &peers);
        }
        Ok(())
    }

    pub(crate) async fn respond_to_survey(
        &self,
        from: NodeId,
        point: CommitPoint,
    ) -> io::Result<SurveyResponse> {
        let response = survey::compare(&self.log, point).await?;
        if response.has_conflict {
            self.record_conflict(from);
        }
        Ok(response)
    }

    pub(crate) fn record_conflict(&self, peer: NodeId) {
        if !lock(&self.diverged).insert(peer) {
            return;
        }

        tracing::error!(peer, "the log has forked: this replica and a peer have committed different entries");
        if let Err(error) = fence::write_conflict(&self.dir, peer) {
            tracing::error!(%error, dir = %self.dir.display(), "failed to record the fork");
        }
    }

    /// Waits for a fence, and reports it as the replica's fatal error.
    pub(crate) async fn report_fence(self: Arc<Self>) {
        self.fenced.notified().await;
        let Some(reason) = self.fence.get() else { return };

        if *reason == FenceReason::Diverged {
            tokio::time::sleep(DIVERGED_LINGER).await;
        }
        self.fatal.report(format!("replica {} is fenced: {reason}", self.node_id));
    }

    pub(super) fn is_surveying(&self) -> bool {
        match &*lock(&self.phase) {
            StartupPhase::Starting => true,
            StartupPhase::Surveyed(awaited) => !awaited.is_empty(),
            StartupPhase::Active => false,
        }
    }

    pub(super) fn record_round(&self, awaited: BTreeSet<NodeId>) {
        let mut phase = lock(&self.phase);
        if *phase != StartupPhase::Active {
            *phase = StartupPhase::Surveyed(awaited);
        }
    }

    fn is_deposed(&self, vote: Vote) -> bool {
        let (own_vote, committed) = self.log.vote_and_committed();
        let latest = own_vote.map(|own| (own.term, own.node)).max(committed.map(|id| (id.term, id.node)));
        latest > Some((vote.leader_id.term, vote.leader_id.node_id))
    }

    fn is_survey_overdue(&self) -> bool {
        let now = Instant::now();
        now >= *self.survey_deadline.get_or_init(|| now + SURVEY_TIMEOUT)
    }

    fn check_own_serial(&self, witness: NodeId, serials: &SerialVector) -> Result<(), HistoryRefusal> {
        if serials.get(self.view.incarnation()) > self.log.commit_serial() {
            return Err(self.fence(FenceReason::RolledBack, witness));
        }
        self.ensure_unfenced()
    }

    /// Blocks for an fsync, which delays only a replica that has to stop.
    fn fence(&self, reason: FenceReason, witness: NodeId) -> HistoryRefusal {
        if self.fence.set(reason).is_ok() {
            if let Err(error) = reason.write(&self.dir) {
                tracing::error!(%error, dir = %self.dir.display(), "failed to record the fence");
            }
            tracing::warn!(witness, ?reason, "a peer has proved that this replica must stop");
            self.fenced.notify_one();
        }
        HistoryRefusal::Fenced(reason)
    }
}
