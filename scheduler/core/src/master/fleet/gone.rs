//! Handler of MARK_AGENT_GONE, with which an operator declares that an agent will never return.

use super::super::core::Master;
use super::super::effect::{LogLevel, Reply};
use super::super::input::RequestId;
use super::super::proposals::Pending;
use super::FleetPending;
use crate::ids::AgentId;
use crate::registry::{MarkGone, Operation, Outcome};
use crate::validation::RejectionKind;

impl Master {
    pub(super) fn on_mark_gone(&mut self, request: RequestId, id: &AgentId) {
        if self.registry.is_gone(id) {
            self.reply(request, Reply::Ok);
        } else if self.is_in_transition(id) {
            self.reject(
                request,
                RejectionKind::Unavailable,
                format!("agent {id} is changing its state right now; try again"),
            );
        } else if !self.registry.agents.contains_key(id) {
            self.reject(request, RejectionKind::NotFound, format!("agent {id} cannot be found"));
        } else {
            let mark = MarkGone { agent_id: id.as_str().to_owned() };
            let pending = FleetPending::Gone { agent: id.clone(), request: Some(request) };
            self.propose_fleet(Operation::MarkGone(mark), pending);
        }
    }

    /// Returns whether a proposal to mark the agent gone is in flight.
    pub(super) fn is_being_marked_gone(&self, id: &AgentId) -> bool {
        let gone = |pending: &Pending| matches!(pending, Pending::Fleet(FleetPending::Gone { agent, .. }) if agent == id);
        self.proposals.all().any(gone)
    }

    /// Returns whether a proposal that changes the agent's state is in flight.
    fn is_in_transition(&self, id: &AgentId) -> bool {
        self.proposals.all().any(|pending| match pending {
            Pending::Registration { agent, .. }
            | Pending::AgentUnreachable { agent }
            | Pending::AgentRemoval { agent }
            | Pending::Fleet(FleetPending::Gone { agent, .. }) => agent == id,
            _ => false,
        })
    }

    pub(super) fn on_agent_gone(&mut self, id: &AgentId, request: Option<RequestId>, outcome: Outcome) {
        self.fleet.completing.remove(id);
        if let Outcome::Rejected(rejection) = &outcome {
            if let Some(request) = request {
                self.reject(request, RejectionKind::NotFound, rejection.to_string());
            }
            return;
        }

        self.fleet.draining.remove(id);
        self.log(LogLevel::Info, "agent marked gone", vec![("agent_id", id.to_string())]);
        self.send_shutdown(id, "the agent was marked gone by an operator");
        self.on_agent_lost(id, outcome);
        self.view.counters.removals += 1;
        self.view.counters.removals_unregistered += 1;

        if let Some(request) = request {
            self.reply(request, Reply::Ok);
        }
    }
}
