//! Outages of awaited agents. A wait for a host that was down says nothing about its link or its ports.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::Cluster;
use crate::ids::AgentId;

/// Enough for an agent that runs to respond to a request for probes, or to send its next report.
const RESPONSE_MS: u64 = 1_000;

#[derive(Debug, Default)]
pub(super) struct Outages {
    awaited: BTreeMap<AgentId, Presence>,
}

#[derive(Debug)]
struct Presence {
    /// When the agent last reported or registered, or else when it was first awaited.
    heard_ms: u64,
    is_down: bool,
}

impl Outages {
    pub(super) fn record_heard(&mut self, now_ms: u64, agent: &AgentId) {
        if let Some(presence) = self.awaited.get_mut(agent) {
            presence.heard_ms = now_ms;
        }
    }

    /// Watches the `awaited` agents, and returns those that were down in the last round and are heard again.
    pub(super) fn take_returned(
        &mut self,
        now_ms: u64,
        cluster: &impl Cluster,
        awaited: BTreeSet<AgentId>,
    ) -> Vec<AgentId> {
        self.awaited.retain(|agent, _| awaited.contains(agent));

        let mut returned = Vec::new();
        for agent in awaited {
            let new = Presence { heard_ms: now_ms, is_down: false };
            let presence = self.awaited.entry(agent.clone()).or_insert(new);
            let is_heard = now_ms <= presence.heard_ms + RESPONSE_MS || cluster.has_just_called(&agent);

            if presence.is_down && is_heard {
                returned.push(agent);
            }
            presence.is_down = !is_heard;
        }
        returned
    }
}
