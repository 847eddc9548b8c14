//! Agent sessions: event streams, pings, and the handling of disconnected and unreachable agents.

use std::collections::BTreeSet;
use std::sync::Arc;

use tepui_proto::tepui::agent_link::{DiskFault, Event, event};
use tepui_proto::v1::{self, scheduler};

use super::disk_faults::truncate_fault;
use crate::ids::{AgentId, FrameworkId};
use crate::master::core::{Master, Peer};
use crate::master::effect::{LocalChange, LogLevel};
use crate::master::input::ConnectionId;
use crate::master::proposals::Pending;
use crate::master::timers::Timer;
use crate::registry::{
    DisconnectAgent, DrainRecord, MarkUnreachable, Operation, Outcome, RemoveAgent, Reregistered,
};

/// Interval at which agents that did not re-register after a leader change are marked unreachable, one at a time.
const UNREACHABLE_INTERVAL_MS: u64 = 100;
/// Number of intervals over which the timers of agents waiting to be marked unreachable are spread. Some are rechecked
/// in every interval, so a remaining agent does not wait behind agents that have since re-registered.
const UNREACHABLE_SLOTS: u64 = 100;

/// Leader-local state of a connected agent.
#[derive(Debug)]
pub(crate) struct AgentSession {
    pub(crate) connection: ConnectionId,
    pub(crate) stream_id: String,
    pub(super) state: RegistrationState,
    /// Differences between the agent's reported state and the registry, collected from the committed parts of an
    /// incomplete registration.
    pub(crate) difference: Reregistered,
    /// The drain last sent to the agent. `None` if none was sent or the drain has ended.
    pub(crate) sent_drain: Option<DrainRecord>,
    /// The disk fault in the agent's latest request.
    pub(super) disk_fault: Option<Arc<DiskFault>>,
    /// Whether the host was found silent or was isolated, and the agent has not called since that ended.
    pub(crate) is_suspect: bool,
    /// Number of pings sent since the agent's last call.
    missed_pings: u32,
    /// Cluster time of the agent's last call in this session, or 0.
    pub(super) last_call_ms: u64,
}

/// Progress of an agent's registration on one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RegistrationState {
    /// The registration is on its way through the log.
    Committing,
    /// The agent's full state was requested (TELL_ALL) and has not arrived yet.
    AwaitingFullState,
    /// The registration has been applied, so the agent may be sent commands.
    Registered,
}

impl AgentSession {
    pub(crate) fn new(connection: ConnectionId, stream_id: String, disk_fault: Option<DiskFault>) -> Self {
        Self {
            connection,
            stream_id,
            state: RegistrationState::Committing,
            difference: Reregistered::default(),
            sent_drain: None,
            disk_fault: disk_fault.map(truncate_fault),
            is_suspect: false,
            missed_pings: 0,
            last_call_ms: 0,
        }
    }

    /// Returns the agent's stream once commands may be sent on it.
    pub(crate) fn registered(&self) -> Option<ConnectionId> {
        (self.state == RegistrationState::Registered).then_some(self.connection)
    }

    /// Returns whether a ping has been unanswered for a whole interval.
    pub(super) fn has_missed_ping(&self) -> bool {
        self.missed_pings > 1
    }

    /// Records that a call arrived from the agent.
    pub(crate) fn record_activity(&mut self, now_ms: u64) {
        self.last_call_ms = now_ms;
        self.missed_pings = 0;
    }
}

impl Master {
    pub(crate) fn on_ping_timer(&mut self, connection: ConnectionId) {
        let Some(Peer::Agent(id)) = self.connections.get(&connection).cloned() else { return };
        let Some(session) = self.agents.get_mut(&id).filter(|session| session.connection == connection)
        else {
            return;
        };

        let timed_out = session.missed_pings >= self.config.agent_ping_timeouts;
        session.missed_pings = session.missed_pings.saturating_add(1);
        if timed_out {
            // The agent has been silent for as long as it may stay disconnected. If its removal is queued by the rate
            // limit, keep pinging: it may still respond.
            self.schedule_unreachable(&id);
            if !self.is_removal_queued(&id) {
                return;
            }
        }

        let event = Event { r#type: Some(event::Type::Ping as i32), ..Default::default() };
        self.send_on_agent_stream(connection, event);
        self.arm_ping(connection);
    }

    pub(crate) fn arm_ping(&mut self, connection: ConnectionId) {
        let at_ms = self.now.cluster_ms + self.config.agent_ping_interval_ms;
        self.timers.arm(at_ms, Timer::Ping(connection));
    }

    pub(crate) fn on_agent_stream_closed(&mut self, id: &AgentId, connection: ConnectionId) {
        let Some(session) = self.agents.get(id).filter(|session| session.connection == connection) else {
            return;
        };
        let state = session.state;
        self.agents.remove(id);

        let connected =
            self.registry.agents.get(id).is_some_and(|record| self.registry.is_agent_connected(record));
        if state == RegistrationState::Registered || connected {
            // If only `connected` holds, this stream had replaced an older, registered one.
            self.disconnect_agent(id);
        } else if state == RegistrationState::AwaitingFullState {
            // No proposal for the agent is in flight, and its deadline may have passed in the meantime.
            self.arm_agent_deadline(id);
        }
        // Otherwise a registration is in flight, and its outcome handler finds the stream closed.
    }

    /// Stops offering the agent's resources and proposes its disconnection.
    pub(crate) fn disconnect_agent(&mut self, id: &AgentId) {
        self.reregistrations.connected.remove(id);
        self.rescind_offers_on(id);
        self.rescind_inverse_offers_on(id);
        self.sync_allocator_agent(id);
        self.notify_changed(LocalChange::Agent(id.clone()));

        let disconnect = DisconnectAgent { agent_id: id.as_str().to_owned() };
        self.propose(Operation::DisconnectAgent(disconnect), Pending::AgentDisconnect { agent: id.clone() });

        let at_ms = self.now.cluster_ms + self.agent_timeout_ms();
        self.timers.arm(at_ms, Timer::Agent(id.clone()));
        self.with_supervisor(|supervisor, cx| supervisor.on_agent_lost(cx, id));
    }

    /// Handles a committed disconnection: reports the tasks that do not survive it as lost.
    pub(crate) fn on_agent_disconnected(&mut self, id: &AgentId, outcome: Outcome) {
        let Outcome::Lost(statuses) = outcome else { return };
        // Executors are removed without a status update.
        self.usage.mark_dirty(id);
        for (framework, status) in statuses {
            let latest = status.state();
            self.send_update(&framework, status, latest);
        }
    }

    pub(super) fn agent_timeout_ms(&self) -> u64 {
        self.config.agent_ping_interval_ms.saturating_mul(u64::from(self.config.agent_ping_timeouts))
    }

    pub(crate) fn arm_agent_deadline(&mut self, id: &AgentId) {
        if let Some(at_ms) = self.agent_deadline_ms(id) {
            self.timers.arm(at_ms, Timer::Agent(id.clone()));
        }
    }

    /// Returns the cluster time at which a disconnected agent is marked unreachable, or `None` if it is connected or
    /// already unreachable.
    fn agent_deadline_ms(&self, id: &AgentId) -> Option<u64> {
        let record = self.registry.agents.get(id)?;
        if self.registry.is_agent_connected(record) || record.unreachable_ms.is_some() {
            return None;
        }

        let since_ms = self.lead_since_ms();
        let timeout_ms = self.agent_timeout_ms();
        match record.disconnected_ms.filter(|disconnected_ms| *disconnected_ms >= since_ms) {
            Some(disconnected_ms) => Some(disconnected_ms.saturating_add(timeout_ms)),
            None if mutant!("no-grace") => Some(since_ms.saturating_add(timeout_ms)),
            // It is not yet known whether the agent failed or only lost its connection to the leader.
            None => Some(since_ms.saturating_add(self.config.agent_grace_ms.max(timeout_ms))),
        }
    }

    pub(crate) fn on_agent_deadline(&mut self, id: &AgentId) {
        if self.agents.contains_key(id) {
            return;
        }
        let Some(deadline_ms) = self.agent_deadline_ms(id) else { return };
        if deadline_ms > self.now.cluster_ms {
            self.timers.arm(deadline_ms, Timer::Agent(id.clone()));
            return;
        }

        // After a leader change, agents are marked one at a time. The others wait in staggered slots.
        if self.next_unreachable_ms > self.now.cluster_ms {
            let slot = self.postponed_agents % UNREACHABLE_SLOTS;
            self.postponed_agents += 1;
            let at_ms = self.next_unreachable_ms + slot * UNREACHABLE_INTERVAL_MS;
            self.timers.arm(at_ms, Timer::Agent(id.clone()));
            return;
        }

        let after_leader_change = deadline_ms
            == self.lead_since_ms().saturating_add(self.config.agent_grace_ms.max(self.agent_timeout_ms()));
        if after_leader_change {
            if let Some(at_ms) = self.removals_paused_until_ms() {
                self.timers.arm(at_ms, Timer::Agent(id.clone()));
                return;
            }
            self.next_unreachable_ms = self.now.cluster_ms + UNREACHABLE_INTERVAL_MS;
            self.postponed_agents = 0;
            self.view.counters.recovery_removals += 1;
        }

        self.schedule_unreachable(id);
    }

    pub(crate) fn propose_unreachable(&mut self, id: &AgentId) {
        let mark = MarkUnreachable { agent_id: id.as_str().to_owned() };
        let pending = Pending::AgentUnreachable { agent: id.clone() };
        self.propose(Operation::MarkUnreachable(mark), pending);
    }

    pub(crate) fn propose_agent_removal(&mut self, id: &AgentId, reason: &str) {
        self.unregistering.insert(id.clone());
        let remove = RemoveAgent { agent_id: id.as_str().to_owned(), reason: reason.to_owned() };
        self.propose(Operation::RemoveAgent(remove), Pending::AgentRemoval { agent: id.clone() });
    }

    /// Handles an agent that was marked unreachable or removed: sends FAILURE to all frameworks, and status updates to
    /// those with tasks on it.
    pub(crate) fn on_agent_lost(&mut self, id: &AgentId, outcome: Outcome) {
        let statuses = match outcome {
            Outcome::Lost(statuses) => statuses,
            _ if !self.registry.agents.contains_key(id) => Vec::new(),
            _ => return,
        };

        self.timers.cancel(&Timer::Agent(id.clone()));
        if !self.registry.agents.contains_key(id) {
            self.unregistering.remove(id);
            self.pending_boot_ids.retain(|_, agent| agent != id);
        }
        self.log(LogLevel::Info, "agent lost", vec![("agent_id", id.to_string())]);

        self.reregistrations.connected.remove(id);
        self.rescind_offers_on(id);
        self.rescind_inverse_offers_on(id);
        if let Some(session) = self.agents.remove(id) {
            self.close(session.connection);
        }
        self.reports.remove_agent(id);
        self.sync_allocator_agent(id);
        self.usage.mark_dirty(id);

        for (framework, status) in statuses {
            let latest = status.state();
            self.send_update(&framework, status, latest);
        }
        self.broadcast_failure(scheduler::event::Failure {
            agent_id: Some(id.to_proto()),
            ..Default::default()
        });

        self.with_supervisor(|supervisor, cx| supervisor.on_agent_lost(cx, id));
        self.notify_changed(LocalChange::Agent(id.clone()));
        self.refresh_machine_of(id);
        self.reconcile_queue.expect_resends(id, BTreeSet::new());
        self.release_reconcile_requests(id);
    }

    /// Sends FAILURE to every connected framework.
    fn broadcast_failure(&mut self, failure: scheduler::event::Failure) {
        let connections: Vec<ConnectionId> = self
            .frameworks
            .values()
            .filter_map(|session| Some(session.stream.as_ref()?.connection))
            .collect();

        for connection in connections {
            self.send_to_framework(connection, failure_event(failure.clone()));
        }
    }

    /// Updates the allocator's view of an agent.
    pub(crate) fn sync_allocator_agent(&mut self, id: &AgentId) {
        self.queue.mark_changed();

        let has_disk_fault = self.publish_disk_fault(id);
        let record = self.registry.agents.get(id).cloned();
        match record.filter(|record| record.unreachable_ms.is_none()) {
            None => self.remove_agent_usage(id),
            Some(record) => {
                let mut info = record.info.clone().unwrap_or_default();
                info.resources = record.total().to_vec();
                self.allocator.set_agent(id, &info);
                self.usage.add_agent(id);

                if !self.is_agent_responsive(id) || record.deactivated || has_disk_fault {
                    self.allocator.deactivate_agent(id);
                }
            }
        }
    }

    /// Drops the pending boot ID of an agent whose registration is committed. The registry now maps it to the agent.
    pub(crate) fn remove_pending_boot_id(&mut self, id: &AgentId) {
        if let Some(record) = self.registry.agents.get(id)
            && self.pending_boot_ids.get(&record.boot_id) == Some(id)
        {
            self.pending_boot_ids.remove(&record.boot_id);
        }
    }

    /// Records that an executor exited and notifies its framework.
    pub(crate) fn on_executor_exited(
        &mut self,
        agent: &AgentId,
        framework: &FrameworkId,
        executor: Option<v1::ExecutorId>,
        status: i32,
        accepted_launch_seq: u64,
    ) {
        self.report_executor_exit(agent, framework, executor.as_ref(), accepted_launch_seq);

        if let Some(connection) = self.framework_stream(framework) {
            let failure = scheduler::event::Failure {
                agent_id: Some(agent.to_proto()),
                executor_id: executor,
                status: Some(status),
            };
            self.send_to_framework(connection, failure_event(failure));
        }
    }
}

fn failure_event(failure: scheduler::event::Failure) -> scheduler::Event {
    scheduler::Event {
        r#type: Some(scheduler::event::Type::Failure as i32),
        failure: Some(failure),
        ..Default::default()
    }
}
