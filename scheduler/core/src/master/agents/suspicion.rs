//! Failure detector for the hosts of fenced drivers, which notices a power cut long before a lease or a ping times out.
//!
//! A host is suspected when neither its agent nor a fenced driver on it has called for the suspicion timeout. Its
//! fenced drivers are then replaced, and its agent is not offered until it calls again. Its other tasks are unaffected.
//!
//! Silence is counted in rounds as well as by the clock, and only while other hosts are heard. A leader that stalls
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
/// A round that ends with a host's timeout lasts at least this fraction of a full one, so that witnesses can respond.
const MIN_ROUND_DIVISOR: u64 = 4;

/// The time since a host's last call, or since it is watched.
#[derive(Clone, Copy, Debug)]
struct HostSilence {
    rounds: u64,
    since_ms: u64,
}

#[derive(Debug, Default)]
pub(crate) struct FailureDetector {
    is_armed: bool,
    /// Number of rounds in this leadership.
    rounds: u64,
    /// Has each host of a fenced driver.
    silences: BTreeMap<AgentId, HostSilence>,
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
    fn record_call(&mut self, agent: &AgentId, now_ms: u64) {
        self.has_heard_any = true;
        if let Some(silence) = self.silences.get_mut(agent) {
            *silence = HostSilence { rounds: 0, since_ms: now_ms };
        }
    }

    /// Returns whether the host has so many fenced drivers that each may renew less often.
    pub(crate) fn is_shared(&self, host: &str) -> bool {
        self.shared_hosts.contains(&AgentId::from(host))
    }

    /// `hosts` has the number of fenced drivers on each host.
    fn count_round(&mut self, hosts: BTreeMap<AgentId, usize>, now_ms: u64) {
        self.rounds += 1;
        self.silences.retain(|host, _| hosts.contains_key(host));
        let shared = hosts.iter().filter(|(_, drivers)| **drivers >= MIN_SHARING_DRIVERS);
        self.shared_hosts = shared.map(|(host, _)| host.clone()).collect();

        let has_heard_any = std::mem::take(&mut self.has_heard_any);
        for host in hosts.into_keys() {
            let silence = self.silences.entry(host).or_insert(HostSilence { rounds: 0, since_ms: now_ms });
            if silence.rounds < FIRST_PING_ROUND || has_heard_any {
                silence.rounds += 1;
            }
        }
    }

    fn hosts_silent_for(&self, min_rounds: u64) -> BTreeSet<AgentId> {
        let silent = self.silences.iter().filter(|(_, silence)| silence.rounds >= min_rounds);
        silent.map(|(host, _)| host.clone()).collect()
    }

    /// Records a call from an agent, or from a fenced driver on it.
    pub(crate) fn record_host_call(&mut self, cx: &Context, agent: &AgentId) {
        self.record_call(agent, cx.now.cluster_ms);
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
            self.silences.clear();
        }

        let has_heard_remote = std::mem::take(&mut self.has_heard_remote);
        if !has_heard_remote && self.has_heard_any && needs_remote_witness(cx) {
            self.has_heard_any = false;
        }
        self.count_round(hosts, cx.now.cluster_ms);

        self.ping_silent_hosts(cx, out);
        Some(self.list_timed_out(cx.now.cluster_ms, cx.config.suspicion_timeout_ms))
    }

    /// Rounds alone do not suffice, because some may have been cut short for other hosts.
    fn list_timed_out(&self, now_ms: u64, timeout_ms: u64) -> BTreeSet<AgentId> {
        let timed_out = self.silences.iter().filter(|(_, silence)| {
            silence.rounds > ROUNDS_PER_TIMEOUT && now_ms.saturating_sub(silence.since_ms) >= timeout_ms
        });
        timed_out.map(|(host, _)| host.clone()).collect()
    }

    /// Returns the length of the next round. A host's last round ends with its timeout, unless the rounds run late.
    fn find_round_ms(&self, now_ms: u64, timeout_ms: u64) -> u64 {
        let interval_ms = timeout_ms.div_ceil(ROUNDS_PER_TIMEOUT);
        let in_last_round = self.silences.values().filter(|silence| silence.rounds >= ROUNDS_PER_TIMEOUT);
        let remaining =
            in_last_round.map(|silence| silence.since_ms.saturating_add(timeout_ms).saturating_sub(now_ms));

        let shortest_ms = remaining.filter(|ms| *ms > 0).min().unwrap_or(interval_ms);
        shortest_ms.clamp(interval_ms / MIN_ROUND_DIVISOR, interval_ms)
    }

    pub(crate) fn arm_next_round(&mut self, cx: &Context, out: &mut Outbox) {
        let interval_ms = self.find_round_ms(cx.now.cluster_ms, cx.config.suspicion_timeout_ms);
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
            detector.count_round(["a", "b"].map(AgentId::from).into_iter().zip(drivers).collect(), 0);
            assert_eq!(["a", "b"].map(|host| detector.is_shared(host)), expected);
        }
    }

    #[test]
    fn each_host_is_suspected_when_its_own_timeout_ends() {
        let hosts = ["a", "b"].map(AgentId::from);
        let watched = BTreeMap::from(hosts.clone().map(|host| (host, 1)));

        for (called_ms, expected_ms) in [([70, 190], [1_070, 1_190]), ([10, 20], [1_050, 1_050])] {
            let mut detector = FailureDetector::default();
            detector.count_round(watched.clone(), 0);
            for (host, at_ms) in hosts.iter().zip(called_ms) {
                detector.record_call(host, at_ms);
            }

            let mut suspected_ms = BTreeMap::new();
            let mut now_ms = 0;
            while now_ms < 2_000 {
                now_ms += detector.find_round_ms(now_ms, 1_000);
                detector.record_call(&AgentId::from("witness"), now_ms);
                detector.count_round(watched.clone(), now_ms);
                for host in detector.list_timed_out(now_ms, 1_000) {
                    suspected_ms.entry(host).or_insert(now_ms);
                }
            }
            assert_eq!(Vec::from_iter(suspected_ms.into_values()), expected_ms);
        }
    }
}
