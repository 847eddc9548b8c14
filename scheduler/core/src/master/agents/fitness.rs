//! Whether an agent is fit for new tasks, and the steps that the judge and the detectors of silence share.

use std::ops::Bound;

use tepui_proto::tepui::agent_link::{Event, event};

use crate::ids::AgentId;
use crate::master::core::Master;
use crate::master::drivers::relocation::host_at;
use crate::master::effect::{LocalChange, LogLevel};

impl Master {
    pub(super) fn leader_host(&self) -> &str {
        host_at(self.identity.advertised_ip.as_deref().unwrap_or(&self.identity.ip))
    }

    /// Returns a name that all agents of one machine share.
    pub(super) fn find_agent_host(&self, id: &AgentId) -> Option<&str> {
        self.registry.agents.get(id).map(|record| host_at(&record.ip))
    }

    /// Returns whether the agent is registered, and neither silent nor isolated.
    pub(super) fn is_agent_responsive(&self, id: &AgentId) -> bool {
        let session = self.agents.get(id);
        session.is_some_and(|session| session.registered().is_some() && !session.is_suspect)
            && !self.registry.agent_index.silent.contains(id)
    }

    /// Stops offering an agent that is silent or isolated, and counts its services as lost.
    pub(super) fn withhold_agent(&mut self, id: &AgentId) {
        let Some(session) = self.agents.get_mut(id).filter(|session| !session.is_suspect) else { return };
        session.is_suspect = true;

        self.log(
            LogLevel::Info,
            "agent gets no new tasks until it responds",
            vec![("agent_id", id.to_string())],
        );
        self.suspect_services_on(id);
        self.on_fitness_changed(id);
    }

    /// Records a call of an agent. Unless the judge has isolated it, that ends every suspicion.
    pub(super) fn clear_suspicion(&mut self, id: &AgentId) {
        self.record_host_call(id);
        self.record_agent_heard(id);
        if self.judge.is_isolated(id) {
            self.judge.record_heard(self.now.cluster_ms, id);
            return;
        }

        self.cancel_removal(id);
        if let Some(session) = self.agents.get_mut(id).filter(|session| session.is_suspect) {
            session.is_suspect = false;
            self.log(LogLevel::Info, "agent responds again", vec![("agent_id", id.to_string())]);
            self.clear_suspected_services(id);
            self.on_fitness_changed(id);
        }
    }

    pub(super) fn on_fitness_changed(&mut self, id: &AgentId) {
        self.rescind_offers_on(id);
        self.sync_allocator_agent(id);
        self.notify_changed(LocalChange::Agent(id.clone()));
    }

    /// Lists the connected agents after `last`, and then all of them. Witnesses rotate, because they may have failed.
    pub(crate) fn rotate_agents(&self, last: Option<AgentId>) -> impl Iterator<Item = &AgentId> {
        let connected = &self.reregistrations.connected;
        let start = last.map_or(Bound::Unbounded, Bound::Excluded);
        connected.range::<AgentId, _>((start, Bound::Unbounded)).chain(connected)
    }

    pub(crate) fn ping_agent(&mut self, id: &AgentId) {
        self.send_to_agent(id, Event { r#type: Some(event::Type::Ping as i32), ..Default::default() });
    }
}
