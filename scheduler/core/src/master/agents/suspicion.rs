//! Failure detector for the hosts of fenced drivers, which notices a power cut long before a lease or a ping times out.
//!
//! A host is suspected when neither its agent nor a fenced driver on it has called for the suspicion timeout. Its
//! fenced drivers are then replaced, and its agent is not offered until it calls again. Its other tasks are unaffected.
//!
//! Silence is counted in rounds, not measured by the clock, and only while other hosts are heard. A leader that stalls
//! or is cut off from all agents therefore suspects none. All state is leader-local.

use std::collections::{BTreeMap, BTreeSet};

use tepui_proto::tepui::operator::DriverState;

use crate::ids::AgentId;
use crate::master::drivers::allows_suspicion;
use crate::master::{Context, Outbox, Timer};

const ROUNDS_PER_TIMEOUT: u64 = 5;
/// A host is pinged from this round on, which is the first to follow a whole interval of silence.
const FIRST_PING_ROUND: u64 = 2;
/// Number of other agents that are pinged along with silent ones, to show that the leader can hear.
const WITNESSES: usize = 3;
/// This many fenced drivers on a host cover most rounds even if each renews only twice per timeout.
const MIN_SHARING_DRIVERS: usize = 3;

#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    is_armed: bool,
    /// Number of rounds in this leadership.
    rounds: u64,
    /// For each host of a fenced driver, the number of rounds since its last call.
    silent_rounds: BTreeMap<AgentId, u64>,
    /// The hosts that had at least [`MIN_SHARING_DRIVERS`] in the last round.
    shared_hosts: BTreeSet<AgentId>,
    /// Whether any host has called since the last round.
    has_heard_any: bool,
    /// Whether one of those calls came from another machine than the leader's.
    has_heard_remote: bool,
    /// Witnesses rotate, because they may have failed too.
    last_witness: Option<AgentId>,
}

impl FailureDetector {
    fn record_call(&mut self, agent: &AgentId) {
        self.has_heard_any = true;
        if let Some(rounds) = self.silent_rounds.get_mut(agent) {
            *rounds = 0;
        }
    }

    /// Returns whether the host has so many fenced drivers that each may renew less often.
    pub(crate) fn is_shared(&self, host: &str) -> bool {
        self.shared_hosts.contains(&AgentId::from(host))
    }

    /// `hosts` has the number of fenced drivers on each host.
    fn count_round(&mut self, hosts: BTreeMap<AgentId, usize>) {
        self.rounds += 1;
        self.silent_rounds.retain(|host, _| hosts.contains_key(host));
        let shared = hosts.iter().filter(|(_, drivers)| **drivers >= MIN_SHARING_DRIVERS);
        self.shared_hosts = shared.map(|(host, _)| host.clone()).collect();

        let has_heard_any = std::mem::take(&mut self.has_heard_any);
        for host in hosts.into_keys() {
            let rounds = self.silent_rounds.entry(host).or_default();
            if *rounds < FIRST_PING_ROUND || has_heard_any {
                *rounds += 1;
            }
        }
    }

    fn hosts_silent_for(&self, min_rounds: u64) -> BTreeSet<AgentId> {
        let silent = self.silent_rounds.iter().filter(|(_, rounds)| **rounds >= min_rounds);
        silent.map(|(host, _)| host.clone()).collect()
    }

    /// Records a call from an agent, or from a fenced driver on it.
    pub(crate) fn record_host_call(&mut self, cx: &Context, agent: &AgentId) {
        self.record_call(agent);
        if !self.has_heard_remote {
            self.has_heard_remote = cx.find_agent_host(agent) != Some(cx.leader_host());
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.is_armed
    }

    /// Runs a round, and returns the silent hosts. Returns `None` if no fenced driver is left.
    pub(crate) fn find_suspects(
        &mut self,
        cx: &Context,
        out: &mut Outbox,
        agents_have_priority: bool,
    ) -> Option<BTreeSet<AgentId>> {
        let drivers = cx.registry.drivers.values();
        let fenced: Vec<_> = drivers.filter(|driver| allows_suspicion(&cx.registry, driver)).collect();
        if fenced.is_empty() {
            *self = FailureDetector::default();
            return None;
        }

        let mut hosts = BTreeMap::<AgentId, usize>::new();
        for driver in fenced {
            if matches!(driver.state(), DriverState::DriverStaging | DriverState::DriverRunning) {
                *hosts.entry(AgentId::from(driver.agent_id.as_str())).or_default() += 1;
            }
        }
        if cx.connected.is_empty() || agents_have_priority {
            // Hosts are still finding this leader.
            self.silent_rounds.clear();
        }

        let has_heard_remote = std::mem::take(&mut self.has_heard_remote);
        if !has_heard_remote && self.has_heard_any && needs_remote_witness(cx) {
            self.has_heard_any = false;
        }
        self.count_round(hosts);

        self.ping_silent_hosts(cx, out);
        Some(self.hosts_silent_for(ROUNDS_PER_TIMEOUT + 1))
    }

    pub(crate) fn arm_next_round(&mut self, cx: &Context, out: &mut Outbox) {
        let interval_ms = cx.config.suspicion_timeout_ms.div_ceil(ROUNDS_PER_TIMEOUT);
        self.is_armed = true;
        out.timers.arm(cx.now.cluster_ms.saturating_add(interval_ms), Timer::Suspicion);
    }

    fn ping_silent_hosts(&mut self, cx: &Context, out: &mut Outbox) {
        let silent = self.hosts_silent_for(FIRST_PING_ROUND);
        if silent.is_empty() {
            return;
        }

        let rotated = cx.rotate_agents(self.last_witness.clone());
        let witnesses: Vec<_> = rotated.filter(|id| !silent.contains(*id)).take(WITNESSES).cloned().collect();
        self.last_witness = witnesses.last().cloned();

        let mut targets = silent;
        targets.extend(witnesses);
        for id in targets {
            out.ping_agent(cx, &id);
        }
    }

    pub(crate) fn has_run_for_a_timeout(&self) -> bool {
        self.rounds > ROUNDS_PER_TIMEOUT
    }
}

/// Calls from the leader's own machine also pass a closed port. They suffice only if no other master could take
/// over, or if no second machine could be a witness for a silent one.
fn needs_remote_witness(cx: &Context) -> bool {
    if cx.masters.len() < 2 {
        return false;
    }

    let connected = cx.connected.iter();
    let trusted = connected.filter(|id| cx.agents.get(*id).is_some_and(|session| !session.is_suspect));
    let hosts = trusted.filter_map(|id| cx.find_agent_host(id));
    let mut remote = hosts.filter(|host| *host != cx.leader_host());
    let first = remote.next();
    remote.any(|host| Some(host) != first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_is_shared_while_it_has_three_fenced_drivers() {
        let mut detector = FailureDetector::default();
        for (drivers, expected) in [([2, 3], [false, true]), ([9, 2], [true, false])] {
            detector.count_round(["a", "b"].map(AgentId::from).into_iter().zip(drivers).collect());
            assert_eq!(["a", "b"].map(|host| detector.is_shared(host)), expected);
        }
    }
}
