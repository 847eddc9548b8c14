//! Leadership life cycle of the core: election, applying committed batches, stepping down and committing cluster time.

use crate::master::core::{Master, Peer};
use crate::master::effect::{Effect, LogLevel, Reply};
use crate::master::id_generator::IdGenerator;
use crate::master::input::{MasterIdentity, ProposalId};
use crate::master::proposals::{Pending, ProposalTable};
use crate::master::timers::Timer;
use crate::registry::{FrameworkRecord, Operation, Outcome, Registry, TakeLead, Tick, failover_timeout_ms};
use crate::validation::RejectionKind;

/// Delay before `TakeLead` is proposed again.
const TAKE_LEAD_RETRY_DELAY_MS: u64 = 100;
/// Interval at which cluster time is committed while a deadline is armed.
const TICK_INTERVAL_MS: u64 = 1_000;
/// Interval at which cluster time is committed while tasks run. It bounds the usage that a failover loses.
const USAGE_TICK_INTERVAL_MS: u64 = 60_000;

/// Leadership phase of this master.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    Idle,
    TakingLead,
    Serving,
    /// Another master raised the epoch. This one does nothing until it is deposed.
    Superseded,
}

impl Master {
    pub(crate) fn on_elected(&mut self, registry: Registry, identity: MasterIdentity, seed: [u8; 32]) {
        if self.phase != Phase::Idle {
            self.on_deposed();
        }

        self.phase = Phase::TakingLead;
        self.now.cluster_ms = self.now.cluster_ms.max(registry.cluster_ms);
        self.adopt_registry(registry);
        self.identity = identity;
        self.id_generator = IdGenerator::new(seed);

        self.allocator.set_region(region_of(self.identity.domain.as_ref()));
        self.view.listed_roles = self.config.roles.clone().unwrap_or_default().into();
        self.view.metrics.excluded_from_shares = self.config.allocator.excluded_from_shares.clone().into();

        self.propose_take_lead();
    }

    pub(crate) fn propose_take_lead(&mut self) {
        if self.phase != Phase::TakingLead {
            return;
        }

        let identity = &self.identity;
        let take = TakeLead {
            node_id: identity.node_id,
            master_id: identity.master_id.clone(),
            hostname: identity.hostname.clone(),
            ip: identity.ip.clone(),
            port: u32::from(identity.port),
            version: identity.version.clone(),
            cluster_id: identity.cluster_id.clone(),
            domain: identity.domain.clone(),
            term: identity.term,
        };
        self.propose(Operation::TakeLead(take), Pending::TakeLead);
    }

    pub(crate) fn on_deposed(&mut self) {
        let connections: Vec<_> = self.connections.keys().copied().collect();
        for connection in connections {
            self.close(connection);
        }

        let waiting: Vec<_> = std::mem::take(&mut self.pending_requests).into_iter().collect();
        for request in waiting {
            let reason = "this master no longer leads; the outcome is unknown".to_owned();
            self.effects.push(Effect::Reply {
                request,
                reply: Reply::Rejected { kind: RejectionKind::Unavailable, reason },
            });
        }

        self.reset_leader_state();
    }

    /// Drops all state of the current leadership. Proposal IDs keep increasing, so a late outcome cannot match a new
    /// proposal.
    fn reset_leader_state(&mut self) {
        let fresh = Self::new(self.config.clone());
        let old = std::mem::replace(self, fresh);
        self.proposals = ProposalTable::continuing_from(&old.proposals);
        self.effects = old.effects;
        self.reregistrations.masters = old.reregistrations.masters;
        self.now = old.now;
    }

    pub(crate) fn on_applied(&mut self, registry: Registry, outcomes: Vec<(ProposalId, Outcome)>) {
        if self.phase == Phase::Idle {
            return;
        }
        if self.phase == Phase::Serving && registry.epoch > self.registry.epoch {
            // A newer leadership has begun, so this one must not act on the new registry.
            self.on_superseded(registry.epoch);
            return;
        }

        if self.phase == Phase::Serving {
            self.queue.track_registry(&self.registry, &registry);
            self.registry = registry;
        } else {
            self.adopt_registry(registry);
        }
        self.index_operations();

        for (proposal, outcome) in outcomes {
            let Some(pending) = self.proposals.take(proposal) else { continue };
            self.backlog.on_applied(proposal, &outcome, self.now.cluster_ms, self.config.launch_window_bytes);
            if let Outcome::Stale { epoch } = outcome {
                self.on_superseded(epoch);
                // The proposal stays charged, because this leadership makes no more decisions.
                self.proposals.insert(proposal, pending);
                continue;
            }
            self.on_outcome(pending, outcome);
        }

        if self.is_serving() {
            if self.has_unknown_outcome {
                self.resync_with_registry();
            }
            self.sync_settings();
            self.with_supervisor(|supervisor, cx| supervisor.on_applied(cx));
            self.complete_drains();
            self.sync_silence();
            self.send_operation_changes();
        }
    }

    fn on_superseded(&mut self, epoch: u64) {
        if self.phase == Phase::Serving {
            self.log(LogLevel::Warn, "leadership was superseded", vec![("epoch", epoch.to_string())]);
            self.phase = Phase::Superseded;
            self.view.serving = false;
        }
    }

    pub(crate) fn on_take_lead_applied(&mut self, outcome: &Outcome) {
        if *outcome != (Outcome::TookLead { epoch: self.registry.epoch }) {
            // A later entry of the same batch made another master the leader.
            self.phase = Phase::Superseded;
            return;
        }

        self.phase = Phase::Serving;
        self.view.serving = true;
        self.log(
            LogLevel::Info,
            "serving as leading master",
            vec![("epoch", self.registry.epoch.to_string())],
        );

        // This comes first, so that the allocator has room to track the resources that quotas name.
        self.sync_settings();
        self.start_catch_up();
        self.init_fleet();

        if self.is_recovering_quota() {
            let until_ms = self.lead_since_ms().saturating_add(self.config.quota_recovery_ms);
            self.timers.arm(until_ms, Timer::Allocation);
        } else {
            self.quota_recovered = true;
        }

        self.with_supervisor(|supervisor, cx| supervisor.take_lead(cx));
        self.start_failure_detector();
    }

    pub(crate) fn retry_take_lead(&mut self) {
        if self.phase == Phase::TakingLead {
            self.timers.arm(self.now.cluster_ms + TAKE_LEAD_RETRY_DELAY_MS, Timer::TakeLead);
        }
    }

    /// Proposes a `Tick` to commit cluster time if a deadline or usage depends on it, and no recent proposal has
    /// carried the time.
    pub(crate) fn commit_cluster_time(&mut self) {
        let armed = self.timers.deadlines_armed()
            || self.is_arming_deadlines()
            || self.supervisor.next_deadline(&self.registry).is_some();
        let interval_ms = if armed {
            TICK_INTERVAL_MS
        } else if self.registry.is_accruing_usage() {
            USAGE_TICK_INTERVAL_MS
        } else {
            return;
        };

        if self.now.cluster_ms >= self.proposals.proposed_ms().saturating_add(interval_ms) {
            self.propose(Operation::Tick(Tick {}), Pending::Tick);
        }
    }

    /// Returns the cluster time at which a disconnected framework is removed, or `None` if it is connected.
    pub(crate) fn framework_deadline_ms(&self, record: &FrameworkRecord) -> Option<u64> {
        if record.internal || self.registry.is_framework_connected(record) {
            return None;
        }

        let since_ms = self.lead_since_ms();
        let timeout_ms = record
            .info
            .as_ref()
            .map_or(0, failover_timeout_ms)
            .max(crate::master::drivers::failover_timeout_ms(&self.registry, &record.id()));

        match (record.deadline_ms, record.disconnected_ms) {
            // Disconnected before this leadership began.
            (Some(deadline_ms), Some(disconnected_ms)) if disconnected_ms < since_ms => {
                Some(deadline_ms.max(since_ms + self.config.framework_min_grace_ms))
            }
            (Some(deadline_ms), _) => Some(deadline_ms),
            // Connected when the previous leader was lost.
            (None, _) => Some(since_ms.saturating_add(timeout_ms.max(self.config.framework_grace_ms))),
        }
    }

    pub(crate) fn lead_since_ms(&self) -> u64 {
        self.registry.lead_since_ms()
    }

    pub(crate) fn is_connected(&self, peer: &Peer) -> bool {
        match peer {
            Peer::Framework(id) => self.framework_stream(id).is_some(),
            Peer::Agent(id) => self.agents.get(id).is_some_and(|session| session.registered().is_some()),
        }
    }
}

fn region_of(domain: Option<&tepui_proto::v1::DomainInfo>) -> Option<String> {
    domain?.fault_domain.as_ref()?.region.as_ref()?.name.clone()
}
