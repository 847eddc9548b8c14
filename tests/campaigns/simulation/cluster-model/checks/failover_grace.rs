//! Agent failover grace invariant, checked against the log: after a leader change, no agent is marked unreachable
//! before the full grace period has elapsed, unless it has registered with the new leader in the meantime.

use std::collections::BTreeSet;

use tepui_scheduler_core as core;
use tepui_scheduler_core::{Operation, Outcome};

#[derive(Debug, Default)]
pub(crate) struct FailoverGraceChecker {
    /// Cluster time at which the current leader took over.
    since_ms: u64,
    /// Agents that have registered with the current leader.
    registered: BTreeSet<String>,
}

impl FailoverGraceChecker {
    /// Checks a log entry, given the registry after it was applied.
    ///
    /// # Errors
    /// When an agent was marked unreachable too early.
    pub(crate) fn check_entry(
        &mut self,
        registry: &core::Registry,
        envelope: &core::Envelope,
        outcome: &Outcome,
    ) -> Result<(), String> {
        match (&envelope.operation, outcome) {
            (_, Outcome::TookLead { .. }) => {
                *self = FailoverGraceChecker { since_ms: registry.cluster_ms, registered: BTreeSet::new() };
            }
            (Some(Operation::AdmitAgent(admit)), Outcome::Done) => {
                let id = admit.info.as_ref().and_then(|info| info.id.as_ref());
                self.registered.extend(id.map(|id| id.value().to_owned()));
            }
            (Some(Operation::ReregisterAgent(request)), Outcome::Reregistered(_)) => {
                let id = request.info.as_ref().and_then(|info| info.id.as_ref());
                self.registered.extend(id.map(|id| id.value().to_owned()));
            }
            (Some(Operation::FastReregisterAgents(attach)), Outcome::FastReregistered(results)) => {
                let done = attach.agents.iter().zip(results).filter(|(_, result)| result.is_ok());
                self.registered.extend(done.map(|(agent, _)| agent.agent_id.clone()));
            }
            (Some(Operation::MarkUnreachable(mark)), Outcome::Lost(_)) => {
                let grace_ms = core::Config::default().agent_grace_ms;
                let waited_ms = registry.cluster_ms.saturating_sub(self.since_ms);
                if !self.registered.contains(&mark.agent_id) && waited_ms < grace_ms {
                    return Err(format!(
                        "agent {} was marked unreachable only {waited_ms} ms after a leader change",
                        mark.agent_id
                    ));
                }
            }
            _other => {}
        }
        Ok(())
    }
}
