//! Dispatch of proposal outcomes and failures to the module that made each proposal.

use super::core::Master;
use super::effect::LogLevel;
use super::input::ProposalId;
use super::proposals::Pending;
use super::timers::Timer;
use crate::registry::Outcome;
use crate::validation::RejectionKind;

/// Delay before a failed proposal is retried.
pub(super) const RETRY_DELAY_MS: u64 = 500;

impl Master {
    pub(super) fn on_outcome(&mut self, pending: Pending, outcome: Outcome) {
        match pending {
            Pending::TakeLead => self.on_take_lead_applied(&outcome),
            Pending::Subscription(subscription) => self.on_subscription_applied(subscription, &outcome),
            Pending::FrameworkChange { framework, request } => {
                self.on_framework_updated(&framework, request, &outcome);
            }
            Pending::Settings { request, overcommit_error } => {
                self.on_settings_applied(request, overcommit_error, &outcome)
            }
            Pending::Stores { request, call } => self.on_store_call_applied(request, &call, &outcome),
            Pending::RouteClaims => self.on_route_claims_applied(),
            Pending::FrameworkRemoval { framework, request } => {
                self.on_framework_removed(&framework, request, &outcome);
            }
            Pending::Registration { agent, connection, last: true } => {
                self.on_registration_applied(&agent, connection, outcome);
            }
            Pending::Registration { agent, connection, last: false } => {
                self.on_registration_part_applied(&agent, connection, outcome);
            }
            Pending::Reregistration { agents } => self.on_reregistrations_applied(agents, outcome),
            Pending::AgentUnreachable { agent } => {
                self.view.counters.removals += 1;
                self.view.counters.removals_unhealthy += 1;
                self.on_agent_lost(&agent, outcome);
            }
            Pending::AgentRemoval { agent } => {
                self.view.counters.removals += 1;
                self.view.counters.removals_unregistered += 1;
                self.on_agent_lost(&agent, outcome);
            }
            Pending::AgentDisconnect { agent } => self.on_agent_disconnected(&agent, outcome),
            Pending::Fleet(pending) => self.on_fleet_outcome(pending, outcome),
            Pending::Launch(launch) => self.on_launch_applied(launch, &outcome),
            Pending::Preemption { task } => self.on_preemption_applied(&task),
            Pending::Suppression { framework } => self.on_suppression_applied(&framework),
            Pending::Reports(batch) => self.on_reports_applied(batch),
            Pending::Supervisor(tag) => {
                self.with_supervisor(|supervisor, cx| supervisor.on_outcome(cx, tag, &outcome));
            }
            Pending::FeatureLevel => self.request_volume_confirmations(),
            Pending::Tick | Pending::FrameworkDisconnect | Pending::Kill => {}
        }
    }

    pub(super) fn on_proposal_failed(&mut self, proposal: ProposalId, unknown: bool, reason: &str) {
        let Some(pending) = self.proposals.take(proposal) else { return };
        self.log(LogLevel::Warn, "proposal failed", vec![("reason", reason.to_owned())]);
        self.backlog.on_failed(proposal);
        self.has_unknown_outcome |= unknown;

        match pending {
            // These are idempotent, so they can be retried whatever the outcome.
            Pending::TakeLead => self.retry_take_lead(),
            Pending::Reports(batch) => self.on_reports_failed(batch),
            Pending::RouteClaims => self.on_route_claims_failed(),
            Pending::Preemption { task } => self.on_preemption_failed(task),
            // The allocator has already applied the suppression. The record is for display.
            Pending::Tick | Pending::FeatureLevel | Pending::Kill | Pending::Suppression { .. } => {}
            // The outcome is unknown, so the resources stay charged for the rest of this leadership.
            Pending::Launch(mut launch) if unknown => {
                if let Some(request) = launch.request.take() {
                    self.reject(
                        request,
                        RejectionKind::Unavailable,
                        format!("commit outcome unknown, the request may have been applied: {reason}"),
                    );
                }
                if let Some(tag) = launch.tag.clone() {
                    self.with_supervisor(|supervisor, cx| {
                        supervisor.on_proposal_failed(cx, tag, true, reason)
                    });
                }
                self.proposals.insert(proposal, Pending::Launch(launch));
            }
            Pending::Launch(launch) => self.on_launch_failed(launch, reason),
            Pending::Subscription(subscription) => self.on_subscription_failed(&subscription),
            Pending::FrameworkChange { request, .. }
            | Pending::Settings { request, .. }
            | Pending::Stores { request, .. } => {
                self.reject(
                    request,
                    RejectionKind::Unavailable,
                    format!("the change was not committed: {reason}"),
                );
            }
            Pending::FrameworkRemoval { framework, request } => {
                self.on_framework_removal_failed(&framework, request, reason);
            }
            Pending::Registration { agent, connection, .. } => {
                self.on_registration_failed(&agent, connection)
            }
            Pending::Reregistration { agents } => self.on_reregistrations_failed(&agents),
            // The registry still has their old state, so the deadlines fire again.
            Pending::FrameworkDisconnect | Pending::AgentDisconnect { .. } | Pending::AgentRemoval { .. } => {
                // Delay the retry: an immediate one would fail for the same reason, in a busy loop.
                self.timers.arm(self.now.cluster_ms + RETRY_DELAY_MS, Timer::Retry);
            }
            Pending::Fleet(pending) => self.on_fleet_proposal_failed(pending, reason),
            Pending::AgentUnreachable { agent } => {
                let at_ms = self.now.cluster_ms + self.config.agent_ping_interval_ms;
                self.timers.arm(at_ms, Timer::Agent(agent));
            }
            Pending::Supervisor(tag) => {
                self.with_supervisor(|supervisor, cx| {
                    supervisor.on_proposal_failed(cx, tag, unknown, reason)
                });
            }
        }
    }

    /// Proposes again the disconnections, agent removals, drain completions and evictions that the registry lacks.
    pub(super) fn retry_proposals(&mut self) {
        self.retry_drains();
        self.retry_preemptions();
        for id in self.unregistering.clone() {
            self.propose_agent_removal(&id, "the agent left");
        }

        let frameworks: Vec<_> = self
            .registry
            .frameworks
            .iter()
            .filter(|(id, record)| {
                self.registry.is_framework_connected(record) && self.framework_stream(id).is_none()
            })
            .map(|(id, _)| id.clone())
            .collect();
        for id in frameworks {
            self.disconnect_framework(&id);
        }

        let agents: Vec<_> = self
            .registry
            .agents
            .iter()
            .filter(|(id, record)| self.registry.is_agent_connected(record) && !self.agents.contains_key(*id))
            .map(|(id, _)| id.clone())
            .collect();
        for id in agents {
            self.disconnect_agent(&id);
        }
    }

    /// Reconciles leader-local state with the registry, because a proposal with an unknown outcome may have been
    /// committed.
    pub(super) fn resync_with_registry(&mut self) {
        let removed: Vec<_> = self
            .frameworks
            .iter()
            .filter(|(id, session)| session.stream.is_some() && !self.registry.frameworks.contains_key(*id))
            .map(|(id, _)| id.clone())
            .collect();
        for id in removed {
            self.on_framework_removed(&id, None, &Outcome::Done);
        }

        let unknown: Vec<_> =
            self.registry.agents.keys().filter(|id| self.is_untracked_agent(id)).cloned().collect();
        for id in unknown {
            self.sync_allocator_agent(&id);
        }

        self.resync_drains();
    }
}
