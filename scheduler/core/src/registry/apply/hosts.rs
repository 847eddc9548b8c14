//! Deletes the records of hosts whose agents the registry forgets.
//!
//! A gone agent keeps its key while the registry lists it, so that it can connect and be told to shut down. After that,
//! only the lack of a key keeps it out. An unreachable agent may return with its volumes at any time, so its key is
//! deleted only to bound the table. It then needs a new join token.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::ApplyContext;
use crate::ids::AgentId;
use crate::registry::{DURABILITY_LEVEL, HostRecord, MAX_ABSENT_HOSTS, TokenKind};

impl ApplyContext<'_> {
    /// Takes the agents that have just been removed from the registry.
    pub(super) fn release_hosts(&mut self, gone: &[AgentId], unreachable: &[AgentId]) {
        if self.tables.feature_level < DURABILITY_LEVEL || self.tables.security.hosts.is_empty() {
            return;
        }

        // A host registers with a new ID after its agent has shut down.
        let known = AgentSet::new(self.tables.agents.keys().chain(self.tables.gone_agents.keys()));
        let gone = AgentSet::new(gone.iter());
        let unreachable = AgentSet::new(unreachable.iter());

        let mut hosts = self.tables.security.hosts.clone();
        let mut absent = Vec::new();
        for (id, host) in &self.tables.security.hosts {
            if host.kind() != TokenKind::Agent || known.has_agent_of(host) {
                continue;
            }

            if unreachable.has_agent_of(host) {
                let pruned_ms = Some(self.tables.cluster_ms);
                hosts.insert(id.clone(), Arc::new(HostRecord { pruned_ms, ..HostRecord::clone(host) }));
                absent.push((self.tables.cluster_ms, id));
            } else if gone.has_agent_of(host) {
                hosts.remove(id);
            } else if let Some(pruned_ms) = host.pruned_ms {
                absent.push((pruned_ms, id));
            }
        }

        absent.sort();
        for (_, id) in absent.into_iter().rev().skip(MAX_ABSENT_HOSTS) {
            hosts.remove(id);
        }

        let security = &mut self.tables.security;
        if hosts != security.hosts {
            security.hosts = hosts;
            // A change that was planned before this one must not bring a host back.
            let settings = Arc::make_mut(&mut security.settings);
            settings.version = settings.version.saturating_add(1);
        }
    }
}

/// Agents, for lookups by host. A host has the IDs that begin with its own, and at most one from before it joined.
struct AgentSet<'a> {
    agent_ids: BTreeSet<&'a str>,
    host_ids: BTreeSet<&'a str>,
}

impl<'a> AgentSet<'a> {
    fn new(agents: impl Iterator<Item = &'a AgentId>) -> Self {
        let agent_ids: BTreeSet<&str> = agents.map(AgentId::as_str).collect();
        let host_ids = agent_ids.iter().filter_map(|id| Some(id.split_once("-S")?.0)).collect();
        Self { agent_ids, host_ids }
    }

    fn has_agent_of(&self, host: &HostRecord) -> bool {
        self.host_ids.contains(host.id.as_str()) || self.agent_ids.contains(host.agent_id.as_str())
    }
}
