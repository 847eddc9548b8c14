//! Fast agent re-registration by state digest (the ATTACH call).
//!
//! A returning agent sends a digest of its state. One log entry confirms many agents whose digests match the registry.
//! An agent whose digest differs is asked for its full state on the same stream.
//!
//! After a leader change all agents re-register at once, so this module limits how many are handled per turn and
//! postpones less urgent work. It also keeps the list of master addresses, which agents receive when they register and
//! whenever it changes.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use tepui_proto::tepui::agent_link::{Call, Event, event};

use super::registration::RegistrationError;
use super::session::{AgentSession, RegistrationState};
use crate::ids::{self, AgentId};
use crate::master::core::{Master, Peer};
use crate::master::effect::LogLevel;
use crate::master::input::ConnectionId;
use crate::master::proposals::Pending;
use crate::master::timers::Timer;
use crate::registry::{FastReregisterAgent, FastReregisterAgents, Operation, Outcome, RejectReason};
use crate::validation;

/// Maximum number of agents in one log entry. `apply` computes a digest for each.
const MAX_AGENTS_PER_ENTRY: usize = 256;
const MANY_MISSING_THRESHOLD: usize = 64;
/// Time that a log entry waits to fill up while many more agents are missing. Whatever its size, an entry costs every
/// master a write and a copy of much of its agent table.
const BATCH_DELAY_MS: u64 = 20;
/// While many agents are missing, the next one is expected within this time. Offers and reconciliation responses wait
/// for it.
const MAX_ARRIVAL_GAP_MS: u64 = 100;
/// Maximum number of agents whose re-registration is completed, or that are sent the master list, in one turn.
const MAX_AGENTS_PER_TURN: usize = 32;
/// Maximum time after a leader change for which offers and reconciliation responses yield to re-registering agents.
/// Each agent causes many of both.
const AGENT_PRIORITY_WINDOW_MS: u64 = 5_000;
/// Timeout for an agent to send its full state after TELL_ALL.
const FULL_STATE_TIMEOUT_MS: u64 = 30_000;

/// Re-registrations in progress.
#[derive(Debug, Default)]
pub(crate) struct Reregistrations {
    /// Agents to be confirmed by the next log entry, with their state digests.
    batch: Vec<(AgentId, ConnectionId, Bytes)>,
    /// Arrival time of the first agent in `batch`.
    batch_start_ms: u64,
    /// Arrival time of the last agent that was added to `batch`.
    last_arrival_ms: u64,
    /// Number of log entries in flight. Agents that arrive meanwhile share the next entry, which is proposed early if
    /// it fills up.
    in_flight: usize,
    /// Agents whose re-registration is committed and that wait for REGISTERED.
    committed: VecDeque<(AgentId, ConnectionId)>,
    /// Agents that have not been sent the new master list yet.
    stale_master_lists: VecDeque<AgentId>,
    armed: bool,
    /// All agents registered with this leader.
    pub(crate) connected: BTreeSet<AgentId>,
    /// Agents that may have tasks which were reported lost while a kill was pending. `None` until the first agent
    /// registers.
    pub(crate) lost_kill_agents: Option<BTreeSet<AgentId>>,
    /// `host:port` of all masters.
    pub(crate) masters: Vec<String>,
}

impl Master {
    /// Handles an agent that opened its stream with ATTACH.
    pub(crate) fn on_agent_reregister(&mut self, connection: ConnectionId, stream_id: String, call: Call) {
        self.admit_or_close(connection, call, |master, call| master.reregister(connection, stream_id, call));
    }

    fn reregister(
        &mut self,
        connection: ConnectionId,
        stream_id: String,
        call: Call,
    ) -> Result<(), RegistrationError> {
        validation::validate_agent_call(&call)?;
        let accepted = call.accepted_launch_seq.unwrap_or_default();
        let request = call.attach.unwrap_or_default();
        self.validate_cluster(request.cluster_id(), request.epoch())?;

        let id: AgentId = ids::from_wire(call.agent_id.as_ref());
        let record = self.registry.agents.get(&id).cloned();
        let info = record.as_ref().and_then(|record| record.info.as_ref());
        let ip = record.as_ref().map_or("", |record| record.ip.as_str());
        if self.shut_down_if_barred(&id, info.map_or("", |info| info.hostname()), ip, connection) {
            return Ok(());
        }
        if record.is_some() {
            self.validate_domain(info.and_then(|info| info.domain.as_ref()))?;
        }

        self.open_agent_session(&id, AgentSession::new(connection, stream_id, call.disk_fault));

        let digest = request.standing.unwrap_or_default();
        let digest_matches = || self.registry.agent_state_digest(&id).is_some_and(|known| known == digest);
        // `apply` always compares the digests. Comparing here too saves one log entry for an agent that differs, but
        // doubles the cost for every agent.
        let is_expected =
            self.many_agents_missing() && record.is_some_and(|known| known.accepted_launch_seq == accepted);
        if !self.supports_state_digests() || !(is_expected || digest_matches()) {
            self.request_full_state(&id, connection);
            return Ok(());
        }

        // The agent has accepted these launches, which a new leader may not know yet.
        self.report_accepted_launches(&id, accepted);

        self.reregistrations.last_arrival_ms = self.now.cluster_ms;
        if self.reregistrations.batch.is_empty() {
            self.reregistrations.batch_start_ms = self.now.cluster_ms;
        }
        self.reregistrations.batch.push((id, connection, digest));
        self.propose_reregistrations();
        Ok(())
    }

    /// Requests the full state of an agent whose state digest cannot be confirmed.
    fn request_full_state(&mut self, id: &AgentId, connection: ConnectionId) {
        let Some(session) = self.agents.get_mut(id).filter(|session| session.connection == connection) else {
            // The agent's stream has closed since.
            self.on_registration_failed(id, connection);
            return;
        };

        session.state = RegistrationState::AwaitingFullState;
        let kind = Some(event::Type::TellAll as i32);
        self.send_on_agent_stream(connection, Event { r#type: kind, ..Default::default() });
        self.timers.arm(self.now.cluster_ms + FULL_STATE_TIMEOUT_MS, Timer::FullStateTimeout(connection));
    }

    /// Closes the stream of an agent that did not send its full state in time.
    pub(crate) fn on_full_state_timeout(&mut self, connection: ConnectionId) {
        let Some(Peer::Agent(id)) = self.connections.get(&connection).cloned() else { return };
        let is_overdue = self.agents.get(&id).is_some_and(|session| {
            session.connection == connection && session.state == RegistrationState::AwaitingFullState
        });
        if is_overdue {
            self.log(
                LogLevel::Warn,
                "agent did not send its full state in time",
                vec![("agent_id", id.to_string())],
            );
            self.close(connection);
            self.on_agent_stream_closed(&id, connection);
        }
    }

    /// Returns whether a new leader should postpone other work for re-registering agents. While many are missing, this
    /// also holds in the short gaps between arrivals, because work done there delays the next agents.
    pub(crate) fn agents_have_priority(&self) -> bool {
        let now_ms = self.now.cluster_ms;
        if now_ms >= self.lead_since_ms().saturating_add(AGENT_PRIORITY_WINDOW_MS) {
            return false;
        }

        let Reregistrations { batch, in_flight, committed, last_arrival_ms, .. } = &self.reregistrations;
        let in_progress = *in_flight > 0 || !batch.is_empty() || !committed.is_empty();
        in_progress
            || (now_ms < last_arrival_ms.saturating_add(MAX_ARRIVAL_GAP_MS) && self.many_agents_missing())
    }

    fn many_agents_missing(&self) -> bool {
        self.timers.agents_awaited_count() > MANY_MISSING_THRESHOLD
    }

    /// Proposes the waiting agents if their log entry is full or need not wait for more.
    pub(crate) fn propose_reregistrations(&mut self) {
        let Reregistrations { batch, in_flight, batch_start_ms, .. } = &self.reregistrations;
        let is_full = batch.len() >= MAX_AGENTS_PER_ENTRY;
        if batch.is_empty() || (*in_flight > 0 && !is_full) {
            return;
        }

        let due_ms = batch_start_ms.saturating_add(BATCH_DELAY_MS);
        if !is_full && self.now.cluster_ms < due_ms && self.many_agents_missing() {
            self.timers.arm(due_ms, Timer::ReregistrationBatch);
            return;
        }

        let reregistrations = &mut self.reregistrations;
        reregistrations.in_flight += 1;
        let count = reregistrations.batch.len().min(MAX_AGENTS_PER_ENTRY);
        let mut taken: Vec<_> = reregistrations.batch.drain(..count).collect();
        // Agents that are adjacent in this order are adjacent in every table.
        taken.sort_by(|a, b| a.0.cmp(&b.0));

        let agents = taken.iter().map(|(id, _, digest)| FastReregisterAgent {
            agent_id: id.as_str().to_owned(),
            state_digest: digest.clone(),
        });
        let operation = Operation::FastReregisterAgents(FastReregisterAgents { agents: agents.collect() });
        let agents = taken.into_iter().map(|(id, connection, _)| (id, connection)).collect();
        self.propose(operation, Pending::Reregistration { agents });
    }

    pub(crate) fn on_reregistrations_applied(
        &mut self,
        agents: Vec<(AgentId, ConnectionId)>,
        outcome: Outcome,
    ) {
        self.reregistrations.in_flight -= 1;

        let results = match outcome {
            Outcome::FastReregistered(results) => results,
            _ => Vec::new(),
        };
        let mut results = results.into_iter();
        for (id, connection) in agents {
            let is_current = self.agents.get(&id).is_some_and(|session| session.connection == connection);
            match results.next().unwrap_or(Err(RejectReason::Malformed)) {
                Ok(()) => self.reregistrations.committed.push_back((id, connection)),
                Err(RejectReason::AgentRemoved) if is_current => {
                    self.shut_down_agent(connection, "the agent was removed from the cluster");
                    self.on_agent_stream_closed(&id, connection);
                }
                Err(_) => self.request_full_state(&id, connection),
            }
        }

        self.process_reregistrations();
        self.propose_reregistrations();
    }

    pub(crate) fn on_reregistrations_failed(&mut self, agents: &[(AgentId, ConnectionId)]) {
        self.reregistrations.in_flight -= 1;
        for (id, connection) in agents {
            self.on_registration_failed(id, *connection);
        }
        self.propose_reregistrations();
    }

    /// Processes one turn's share of the waiting agents, unless a timer is already armed for that.
    fn process_reregistrations(&mut self) {
        if self.reregistrations.armed {
            return;
        }

        for _ in 0..MAX_AGENTS_PER_TURN {
            if let Some((id, connection)) = self.reregistrations.committed.pop_front() {
                self.complete_reregistration(&id, connection);
            } else if let Some(id) = self.reregistrations.stale_master_lists.pop_front() {
                self.send_masters(&id);
            } else {
                return;
            }
        }

        let more =
            !self.reregistrations.committed.is_empty() || !self.reregistrations.stale_master_lists.is_empty();
        if more {
            self.reregistrations.armed = true;
            self.timers.arm(self.now.cluster_ms + 1, Timer::Reregistrations);
        }
    }

    pub(crate) fn on_reregistration_timer(&mut self) {
        self.reregistrations.armed = false;
        self.process_reregistrations();
    }

    /// Replaces the list of master addresses and sends it to the agents.
    pub(crate) fn on_masters(&mut self, masters: Vec<String>) {
        if masters == self.reregistrations.masters {
            return;
        }

        // Drivers also receive this list at launch.
        self.config.masters = masters.join(",");
        self.reregistrations.masters = masters;

        if self.is_serving() {
            self.reregistrations.stale_master_lists = self.agents.keys().cloned().collect();
            self.process_reregistrations();
        }
    }

    fn send_masters(&mut self, id: &AgentId) {
        let masters = self.reregistrations.masters.clone();
        let update = event::UpdateMasters { masters };
        let kind = Some(event::Type::UpdateMasters as i32);
        self.send_to_agent(id, Event { r#type: kind, update_masters: Some(update), ..Default::default() });
    }
}
