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
use crate::master::core::Master;
use crate::master::drivers::allows_suspicion;
use crate::master::timers::Timer;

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
}

impl Master {
    /// Records a call from an agent, or from a fenced driver on it.
    pub(crate) fn record_host_call(&mut self, agent: &AgentId) {
        self.failure_detector.record_call(agent);
        if !self.failure_detector.has_heard_remote {
            self.failure_detector.has_heard_remote = self.find_agent_host(agent) != Some(self.leader_host());
        }
    }

    /// Starts the rounds unless they are running. They stop when no fenced driver is left.
    pub(crate) fn start_failure_detector(&mut self) {
        if !self.failure_detector.is_armed && self.config.suspicion_timeout_ms > 0 {
            self.on_suspicion_timer();
        }
    }

    pub(crate) fn on_suspicion_timer(&mut self) {
        let drivers = self.registry.drivers.values();
        let fenced: Vec<_> = drivers.filter(|driver| allows_suspicion(&self.registry, driver)).collect();
        if fenced.is_empty() {
            self.failure_detector = FailureDetector::default();
            return;
        }

        let mut hosts = BTreeMap::<AgentId, usize>::new();
        for driver in fenced {
            if matches!(driver.state(), DriverState::DriverStaging | DriverState::DriverRunning) {
                *hosts.entry(AgentId::from(driver.agent_id.as_str())).or_default() += 1;
            }
        }
        if self.reregistrations.connected.is_empty() || self.agents_have_priority() {
            // Hosts are still finding this leader.
            self.failure_detector.silent_rounds.clear();
        }

        let has_heard_remote = std::mem::take(&mut self.failure_detector.has_heard_remote);
        if !has_heard_remote && self.failure_detector.has_heard_any && self.needs_remote_witness() {
            self.failure_detector.has_heard_any = false;
        }
        self.failure_detector.count_round(hosts);

        self.ping_silent_hosts();
        for host in self.failure_detector.hosts_silent_for(ROUNDS_PER_TIMEOUT + 1) {
            self.withhold_agent(&host);
            self.with_supervisor(|supervisor, cx| supervisor.on_host_silent(cx, &host));
        }
        self.shorten_quota_recovery();

        let interval_ms = self.config.suspicion_timeout_ms.div_ceil(ROUNDS_PER_TIMEOUT);
        self.failure_detector.is_armed = true;
        self.timers.arm(self.now.cluster_ms.saturating_add(interval_ms), Timer::Suspicion);
    }

    /// Calls from the leader's own machine also pass a closed port. They suffice only if no other master could take
    /// over, or if no second machine could be a witness for a silent one.
    fn needs_remote_witness(&self) -> bool {
        if self.reregistrations.masters.len() < 2 {
            return false;
        }

        let connected = self.reregistrations.connected.iter();
        let trusted = connected.filter(|id| self.agents.get(*id).is_some_and(|session| !session.is_suspect));
        let hosts = trusted.filter_map(|id| self.find_agent_host(id));
        let mut remote = hosts.filter(|host| *host != self.leader_host());
        let first = remote.next();
        remote.any(|host| Some(host) != first)
    }

    fn ping_silent_hosts(&mut self) {
        let silent = self.failure_detector.hosts_silent_for(FIRST_PING_ROUND);
        if silent.is_empty() {
            return;
        }

        let rotated = self.rotate_agents(self.failure_detector.last_witness.clone());
        let witnesses: Vec<_> = rotated.filter(|id| !silent.contains(*id)).take(WITNESSES).cloned().collect();
        self.failure_detector.last_witness = witnesses.last().cloned();

        let mut targets = silent;
        targets.extend(witnesses);
        for id in targets {
            self.ping_agent(&id);
        }
    }

    /// Stops waiting for a single agent. In a cluster of fewer than five, the one that failed with the last leader
    /// would otherwise block all placements until it is unreachable. Its tasks still count against their quotas.
    fn shorten_quota_recovery(&mut self) {
        if self.failure_detector.rounds > ROUNDS_PER_TIMEOUT
            && self.is_recovering_quota()
            && self.reregistrations.connected.len() + 1 == self.registry.reachable_agents()
        {
            self.quota_recovered = true;
        }
    }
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
