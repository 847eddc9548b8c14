//! Fleet management: operator calls on agents and machines, and the removal of unresponsive agents.
//!
//! ```text
//! drain            DRAIN_AGENT, DEACTIVATE_AGENT, REACTIVATE_AGENT: empty an agent and keep it empty
//! gone             MARK_AGENT_GONE: remove an agent permanently
//! maintenance      maintenance schedule, taking machines down and up
//! inverse_offers   inverse offers: ask frameworks to vacate scheduled machines
//! removal_limiter  rate limit and safety limit for marking agents unreachable
//! registry_gc      garbage collection of unreachable and gone agents
//! silence          detection of silent hosts of services
//! ```
//!
//! This module holds the leader-local state. Durable state is in the registry.

mod drain;
mod gone;
mod inverse_offers;
mod maintenance;
mod registry_gc;
mod removal_limiter;
mod silence;

use std::collections::{BTreeMap, BTreeSet};

use tepui_proto::tepui::agent_link::{Event, event};
use tepui_proto::v1;

pub(super) use drain::rewrite_drain_status;
use inverse_offers::InverseOfferTable;
use removal_limiter::RemovalLimiter;
use silence::SilenceDetector;

use super::core::Master;
use super::effect::Reply;
use super::input::RequestId;
use super::outcomes::RETRY_DELAY_MS;
use super::proposals::Pending;
use super::timers::Timer;
use crate::ids::{AgentId, OfferId};
use crate::registry::{Operation, Outcome};
use crate::validation::RejectionKind;

/// Maximum number of agents processed in one turn, to keep turns short.
const MAX_AGENTS_PER_TURN: usize = 512;

/// An operator call on agents or machines, with its fields already checked for syntax.
#[derive(Clone, Debug)]
pub enum FleetCall {
    /// Drains an agent. `max_grace_ms` caps the kill grace period of its tasks.
    Drain {
        agent: AgentId,
        max_grace_ms: Option<u64>,
        mark_gone: bool,
    },
    /// Stops offering an agent's resources. Its tasks keep running.
    Deactivate(AgentId),
    /// Resumes offering an agent's resources.
    Reactivate(AgentId),
    /// Declares that an agent will never return.
    MarkGone(AgentId),
    /// Replaces the whole maintenance schedule.
    UpdateSchedule(v1::maintenance::Schedule),
    StartMaintenance(Vec<v1::MachineId>),
    StopMaintenance(Vec<v1::MachineId>),
}

/// Agent counters for metrics. They start at zero with each leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FleetCounters {
    pub registrations: u64,
    pub reregistrations: u64,
    /// Agents removed for any reason.
    pub removals: u64,
    /// Removals of agents that were unresponsive for too long.
    pub removals_unhealthy: u64,
    /// Removals of agents that unregistered or were removed by an operator.
    pub removals_unregistered: u64,
    /// Agents that did not re-register after a leader change.
    pub recovery_removals: u64,
    pub unreachable_scheduled: u64,
    pub unreachable_completed: u64,
    pub unreachable_canceled: u64,
}

/// Timers of fleet management.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FleetTimer {
    /// Marks the next queued agent unreachable.
    Removal,
    /// Runs registry garbage collection.
    RegistryGc,
    /// Checks more agents against the maintenance schedule.
    Machines,
    /// Sends pending inverse offers.
    InverseOffers,
    InverseExpiry(OfferId),
    /// Expires the decline filter of an inverse offer.
    InverseFilter,
    /// Kills the tasks whose drain notice has ended.
    DrainNotice(AgentId),
    /// Runs a round of the silence detector.
    Silence,
}

/// The purpose of a fleet proposal. A `request` gets its response when the outcome is known.
#[derive(Debug)]
pub(crate) enum FleetPending {
    Drain { agent: AgentId, request: RequestId },
    Activation { agent: AgentId, request: RequestId },
    Drained { agent: AgentId },
    Gone { agent: AgentId, request: Option<RequestId> },
    Maintenance { request: RequestId },
    Prune,
    Silence,
}

/// Leader-local fleet state.
#[derive(Debug, Default)]
pub(crate) struct Fleet {
    /// Draining agents that are not empty yet.
    draining: BTreeSet<AgentId>,
    /// Draining agents whose drain completion has been proposed.
    completing: BTreeSet<AgentId>,
    /// Draining agents with tasks that asked for notice.
    notices: BTreeMap<AgentId, drain::DrainNotice>,
    removals: RemovalLimiter,
    /// Unavailability of the agents on scheduled machines that are not down.
    unavailable: BTreeMap<AgentId, v1::Unavailability>,
    /// Agents that remain to be checked against the schedule.
    unchecked: BTreeSet<AgentId>,
    inverse: InverseOfferTable,
    silence: SilenceDetector,
}

impl Master {
    pub(super) fn on_fleet_call(&mut self, request: RequestId, call: FleetCall) {
        match call {
            FleetCall::Drain { agent, max_grace_ms, mark_gone } => {
                self.on_drain(request, &agent, max_grace_ms, mark_gone);
            }
            FleetCall::Deactivate(agent) => self.on_deactivate(request, &agent),
            FleetCall::Reactivate(agent) => self.on_reactivate(request, &agent),
            FleetCall::MarkGone(agent) => self.on_mark_gone(request, &agent),
            FleetCall::UpdateSchedule(schedule) => self.on_update_schedule(request, schedule),
            FleetCall::StartMaintenance(machines) => self.on_start_maintenance(request, machines),
            FleetCall::StopMaintenance(machines) => self.on_stop_maintenance(request, machines),
        }
    }

    pub(super) fn init_fleet(&mut self) {
        self.fleet.draining = self.registry.agent_index.draining.iter().cloned().collect();
        self.init_removal_limiter();
        self.refresh_machines();
        self.arm_registry_gc();
    }

    pub(super) fn on_fleet_timer(&mut self, timer: FleetTimer) {
        match timer {
            FleetTimer::Removal => self.process_removal_queue(),
            FleetTimer::RegistryGc => self.run_registry_gc(),
            FleetTimer::Machines => self.refresh_machines_slice(),
            FleetTimer::InverseOffers => self.send_inverse_offers(),
            FleetTimer::InverseExpiry(offer) => self.expire_inverse_offer(&offer),
            FleetTimer::DrainNotice(agent) => self.kill_drained_tasks(&agent),
            FleetTimer::InverseFilter => self.expire_inverse_filters(),
            FleetTimer::Silence => self.run_silence_round(),
        }
    }

    pub(super) fn on_fleet_outcome(&mut self, pending: FleetPending, outcome: Outcome) {
        match pending {
            FleetPending::Drain { agent, request } => {
                if self.reply_with_outcome(request, &outcome) {
                    self.on_drain_started(&agent);
                }
            }
            FleetPending::Activation { agent, request } => {
                if self.reply_with_outcome(request, &outcome) {
                    self.on_activation_changed(&agent);
                }
            }
            FleetPending::Drained { agent } => self.on_drain_completed(&agent, &outcome),
            FleetPending::Gone { agent, request } => self.on_agent_gone(&agent, request, outcome),
            FleetPending::Maintenance { request } => {
                if self.reply_with_outcome(request, &outcome) {
                    self.on_maintenance_changed(outcome);
                }
            }
            FleetPending::Prune => self.on_agents_pruned(),
            FleetPending::Silence => self.fleet.silence.is_proposing = false,
        }
    }

    pub(super) fn on_fleet_proposal_failed(&mut self, pending: FleetPending, reason: &str) {
        if matches!(&pending, FleetPending::Drain { agent, .. } if self.fleet.draining.contains(agent)) {
            // The completion of an earlier drain may have been waiting for this proposal.
            self.timers.arm(self.now.cluster_ms + RETRY_DELAY_MS, Timer::Retry);
        }

        match pending {
            FleetPending::Drain { request, .. }
            | FleetPending::Activation { request, .. }
            | FleetPending::Maintenance { request }
            | FleetPending::Gone { request: Some(request), .. } => {
                self.reject(
                    request,
                    RejectionKind::Unavailable,
                    format!("the change was not committed: {reason}"),
                );
            }
            FleetPending::Drained { .. } | FleetPending::Gone { request: None, .. } => {
                // Delay the retry: an immediate one would fail for the same reason.
                self.timers.arm(self.now.cluster_ms + RETRY_DELAY_MS, Timer::Retry);
            }
            FleetPending::Prune => {}
            FleetPending::Silence => self.fleet.silence.is_proposing = false,
        }
    }

    /// Responds to the operator and returns whether the operation succeeded.
    fn reply_with_outcome(&mut self, request: RequestId, outcome: &Outcome) -> bool {
        if let Outcome::Rejected(rejection) = outcome {
            self.reject(request, RejectionKind::Invalid, rejection.to_string());
            return false;
        }
        self.reply(request, Reply::Ok);
        true
    }

    fn propose_fleet(&mut self, operation: Operation, pending: FleetPending) {
        self.propose(operation, Pending::Fleet(pending));
    }

    /// Sends an agent SHUTDOWN, which makes it stop all its tasks and exit.
    fn send_shutdown(&mut self, agent: &AgentId, message: &str) {
        let shutdown = event::Shutdown { message: Some(message.to_owned()) };
        self.send_to_agent(
            agent,
            Event {
                r#type: Some(event::Type::Shutdown as i32),
                shutdown: Some(shutdown),
                ..Default::default()
            },
        );
    }
}
