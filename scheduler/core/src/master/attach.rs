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

use super::agents::AgentSession;
use super::core::{Master, Party};
use super::effect::Level;
use super::input::ConnectionId;
use super::pipeline::Pending;
use super::timers::Timer;
use crate::ids::{self, AgentId};
use crate::registry::{AttachAgent, AttachAgents, Operation, Outcome, Refusal};
use crate::validation;

/// Maximum number of agents in one log entry. `apply` computes a digest for each.
const AGENTS_PER_ENTRY: usize = 256;
const MANY: usize = 64;
/// Time that a log entry waits to fill up while many more agents are missing. Whatever its size, an entry costs every
/// master a write and a copy of much of its agent table.
const GATHER_MS: u64 = 20;
/// While many agents are missing, the next one is expected within this time. Offers and reconciliation responses wait
/// for it.
const NEXT_WITHIN_MS: u64 = 100;
/// Maximum number of agents whose re-registration is completed, or that are sent the master list, in one turn.
const AGENTS_PER_TURN: usize = 32;
/// Maximum time after a leader change for which offers and reconciliation responses yield to re-registering agents.
/// Each agent causes many of both.
const AGENTS_FIRST_MS: u64 = 5_000;
/// Timeout for an agent to send its full state after TELL_ALL.
const TELL_WITHIN_MS: u64 = 30_000;

/// Re-registrations in progress.
#[derive(Debug, Default)]
pub(super) struct Attachments {
    /// Agents to be confirmed by the next log entry, with their state digests.
    open: Vec<(AgentId, ConnectionId, Bytes)>,
    /// Arrival time of the first agent in `open`.
    open_since_ms: u64,
    /// Arrival time of the last agent that was added to `open`.
    last_ms: u64,
    /// Number of log entries in flight. Agents that arrive meanwhile share the next entry, which is proposed early if
    /// it fills up.
    in_flight: usize,
    /// Agents whose re-registration is committed and that wait for REGISTERED.
    back: VecDeque<(AgentId, ConnectionId)>,
    /// Agents that have not been sent the new master list yet.
    untold: VecDeque<AgentId>,
    armed: bool,
    /// All agents registered with this leader.
    pub(super) connected: BTreeSet<AgentId>,
    /// Agents that may have tasks which were reported lost while a kill was pending. `None` until the first agent
    /// registers.
    pub(super) may_have_lost: Option<BTreeSet<AgentId>>,
    /// `host:port` of all masters.
    pub(super) masters: Vec<String>,
}

impl Master {
    /// Handles an agent that opened its stream with ATTACH.
    pub(super) fn on_agent_attach(&mut self, connection: ConnectionId, stream_id: String, call: Call) {
        if !self.serving() {
            self.close(connection);
            return;
        }
        let id: AgentId = ids::of(call.agent_id.as_ref());
        if let Err(reason) = self.attach(connection, stream_id, call) {
            self.note(
                Level::Warn,
                "agent registration rejected",
                vec![("agent_id", id.to_string()), ("reason", reason)],
            );
            self.close(connection);
        }
    }

    fn attach(&mut self, connection: ConnectionId, stream_id: String, call: Call) -> Result<(), String> {
        validation::agent_call(&call).map_err(|rejection| rejection.reason)?;
        let accepted = call.accepted_launch_seq.unwrap_or_default();
        let told = call.attach.unwrap_or_default();
        self.belongs_here(told.cluster_id(), told.epoch())?;
        let id: AgentId = ids::of(call.agent_id.as_ref());
        let record = self.registry.agents.get(&id).cloned();
        let info = record.as_ref().and_then(|record| record.info.as_ref());
        let ip = record.as_ref().map_or("", |record| record.ip.as_str());
        if self.must_leave(&id, info.map_or("", |info| info.hostname()), ip, connection) {
            return Ok(());
        }
        if record.is_some() {
            self.domain_fits(info.and_then(|info| info.domain.as_ref()))?;
        }
        self.connections.insert(connection, Party::Agent(id.clone()));
        if let Some(old) = self.agents.insert(id.clone(), AgentSession::new(connection, stream_id)) {
            // The agent has abandoned its previous stream.
            self.close(old.connection);
        }
        let standing = told.standing.unwrap_or_default();
        let stands = || self.registry.standing(&id).is_some_and(|known| known == standing);
        // `apply` always compares the digests. Comparing here too saves one log entry for an agent that differs, but
        // doubles the cost for every agent.
        let is_expected =
            self.many_are_missing() && record.is_some_and(|known| known.accepted_launch_seq == accepted);
        if !self.digests_are_known() || !(is_expected || stands()) {
            self.ask_for_everything(&id, connection);
            return Ok(());
        }
        // The agent has accepted these launches, which a new leader may not know yet.
        self.note_accepted(&id, accepted);
        self.attachments.last_ms = self.now.cluster_ms;
        if self.attachments.open.is_empty() {
            self.attachments.open_since_ms = self.now.cluster_ms;
        }
        self.attachments.open.push((id, connection, standing));
        self.propose_attachments();
        Ok(())
    }

    /// Requests the full state of an agent whose state digest cannot be confirmed.
    fn ask_for_everything(&mut self, id: &AgentId, connection: ConnectionId) {
        let Some(session) = self.agents.get_mut(id).filter(|session| session.connection == connection) else {
            // The agent's stream has closed since.
            self.registration_failed(id, connection);
            return;
        };
        session.has_to_tell = true;
        let kind = Some(event::Type::TellAll as i32);
        self.send_on_agent_stream(connection, Event { r#type: kind, ..Default::default() });
        self.timers.arm(self.now.cluster_ms + TELL_WITHIN_MS, Timer::Untold(connection));
    }

    /// Closes the stream of an agent that did not send its full state in time.
    pub(super) fn untold(&mut self, connection: ConnectionId) {
        let Some(Party::Agent(id)) = self.connections.get(&connection).cloned() else { return };
        if self.agents.get(&id).is_some_and(|one| one.connection == connection && one.has_to_tell) {
            self.note(
                Level::Warn,
                "agent did not send its full state in time",
                vec![("agent_id", id.to_string())],
            );
            self.close(connection);
            self.agent_stream_ended(&id, connection);
        }
    }

    /// Returns whether a new leader should postpone other work for re-registering agents. While many are missing, this
    /// also holds in the short gaps between arrivals, because work done there delays the next agents.
    pub(super) fn agents_come_first(&self) -> bool {
        let now_ms = self.now.cluster_ms;
        if now_ms >= self.lead_since_ms().saturating_add(AGENTS_FIRST_MS) {
            return false;
        }
        let Attachments { open, in_flight, back, last_ms, .. } = &self.attachments;
        let any = *in_flight > 0 || !open.is_empty() || !back.is_empty();
        any || (now_ms < last_ms.saturating_add(NEXT_WITHIN_MS) && self.many_are_missing())
    }

    fn many_are_missing(&self) -> bool {
        self.timers.agents_awaited_count() > MANY
    }

    /// Proposes the waiting agents if their log entry is full or need not wait for more.
    pub(super) fn propose_attachments(&mut self) {
        let Attachments { open, in_flight, open_since_ms, .. } = &self.attachments;
        let is_full = open.len() >= AGENTS_PER_ENTRY;
        if open.is_empty() || (*in_flight > 0 && !is_full) {
            return;
        }
        let leaves_ms = open_since_ms.saturating_add(GATHER_MS);
        if !is_full && self.now.cluster_ms < leaves_ms && self.many_are_missing() {
            self.timers.arm(leaves_ms, Timer::AttachEntry);
            return;
        }
        let attachments = &mut self.attachments;
        attachments.in_flight += 1;
        let count = attachments.open.len().min(AGENTS_PER_ENTRY);
        let mut taken: Vec<_> = attachments.open.drain(..count).collect();
        // Agents that are adjacent in this order are adjacent in every table.
        taken.sort_by(|one, other| one.0.cmp(&other.0));
        let agents = taken.iter().map(|(id, _, standing)| AttachAgent {
            agent_id: id.as_str().to_owned(),
            standing: standing.clone(),
        });
        let operation = Operation::AttachAgents(AttachAgents { agents: agents.collect() });
        let agents = taken.into_iter().map(|(id, connection, _)| (id, connection)).collect();
        self.propose(operation, Pending::Attach { agents });
    }

    pub(super) fn attached(&mut self, agents: Vec<(AgentId, ConnectionId)>, outcome: Outcome) {
        self.attachments.in_flight -= 1;
        let results = match outcome {
            Outcome::Attached(results) => results,
            _ => Vec::new(),
        };
        let mut results = results.into_iter();
        for (id, connection) in agents {
            let is_here = self.agents.get(&id).is_some_and(|session| session.connection == connection);
            match results.next().unwrap_or(Err(Refusal::Malformed)) {
                Ok(()) => self.attachments.back.push_back((id, connection)),
                Err(Refusal::AgentRemoved) if is_here => {
                    self.shut_down(connection, "the agent was removed from the cluster");
                    self.agent_stream_ended(&id, connection);
                }
                Err(_) => self.ask_for_everything(&id, connection),
            }
        }
        self.welcome_more();
        self.propose_attachments();
    }

    pub(super) fn attach_failed(&mut self, agents: &[(AgentId, ConnectionId)]) {
        self.attachments.in_flight -= 1;
        for (id, connection) in agents {
            self.registration_failed(id, *connection);
        }
        self.propose_attachments();
    }

    /// Processes one turn's share of the waiting agents, unless a timer is already armed for that.
    fn welcome_more(&mut self) {
        if self.attachments.armed {
            return;
        }
        for _ in 0..AGENTS_PER_TURN {
            if let Some((id, connection)) = self.attachments.back.pop_front() {
                self.stands_as_known(&id, connection);
            } else if let Some(id) = self.attachments.untold.pop_front() {
                self.send_masters(&id);
            } else {
                return;
            }
        }
        let more = !self.attachments.back.is_empty() || !self.attachments.untold.is_empty();
        if more {
            self.attachments.armed = true;
            self.timers.arm(self.now.cluster_ms + 1, Timer::Attachments);
        }
    }

    pub(super) fn attachments_due(&mut self) {
        self.attachments.armed = false;
        self.welcome_more();
    }

    /// Replaces the list of master addresses and sends it to the agents.
    pub(super) fn on_masters(&mut self, masters: Vec<String>) {
        if masters == self.attachments.masters {
            return;
        }
        // Drivers also receive this list at launch.
        self.config.masters = masters.join(",");
        self.attachments.masters = masters;
        if self.serving() {
            self.attachments.untold = self.agents.keys().cloned().collect();
            self.welcome_more();
        }
    }

    fn send_masters(&mut self, id: &AgentId) {
        let masters = self.attachments.masters.clone();
        let update = event::UpdateMasters { masters };
        let kind = Some(event::Type::UpdateMasters as i32);
        self.send_to_agent(id, Event { r#type: kind, update_masters: Some(update), ..Default::default() });
    }
}
