//! The other masters' API ports. Raft's probes use the peer port, and so cannot tell that this one is closed.
//!
//! Only a master under suspicion is tested. The kernel of one that is merely busy still accepts a connection.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tepui_proto::observation::Cause as FaultCause;
use tepui_raft_store::{Fault, MemberHealth, Status};
use tepui_std_ext::sync::lock;
use tepui_tls::resolver;
use tokio::time::{sleep, timeout};

use super::Monitor;
use super::fault::{self, DOCTOR_COMMAND, HostFault};
use super::object::Subject;
use super::problem::{self, Cause, Problem};

const TEST_INTERVAL: Duration = Duration::from_secs(1);
/// Allows for one lost packet.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1500);
const MIN_FAILURES: u32 = 2;

/// By node ID, the number of successive connections that have failed.
#[derive(Default)]
pub(super) struct ApiPorts(BTreeMap<u64, u32>);

impl ApiPorts {
    fn needs_test(&self, node_id: u64, member: &MemberHealth, serves_health: bool) -> bool {
        match member.fault {
            _ if !member.responds => false,
            Some(Fault::ClientsCutOff) => true,
            // A firewall may spare the open connection on which `/health` is read.
            None | Some(Fault::DiskFull | Fault::DiskSlow) => !serves_health || self.0.contains_key(&node_id),
            // It is reported for that.
            Some(_) => false,
        }
    }

    /// Records the result of a round of tests.
    fn record(&mut self, closed: impl IntoIterator<Item = u64>) {
        let count = |node_id: u64| self.0.get(&node_id).map_or(1, |failures| failures.saturating_add(1));
        self.0 = closed.into_iter().map(|node_id| (node_id, count(node_id))).collect();
    }

    pub(super) fn is_closed(&self, node_id: u64) -> bool {
        self.0.get(&node_id).is_some_and(|failures| *failures >= MIN_FAILURES)
    }

    pub(super) fn find_problems(&self, status: &Status) -> Vec<Problem> {
        let closed = self.0.keys().filter(|node_id| self.is_closed(**node_id));
        let problems = closed.filter_map(|node_id| {
            let address = &status.members.get(node_id)?.0.api_addr;
            let why =
                format!("it runs, but its API port accepts no connection from master {}", status.node_id);
            let remedy = "Open that port in the firewalls, and check the address that the master advertises.";
            let cause = Cause::new(&why, remedy, DOCTOR_COMMAND);

            let predicate = format!("({address}) has {}", fault::describe(FaultCause::Port));
            let problem =
                Problem::new(problem::MASTER_IMPAIRED, Subject::master(*node_id), &predicate, cause);
            Some(problem.caused_by(HostFault::at_address(address, Some(FaultCause::Port))))
        });
        problems.collect()
    }
}

/// Runs on every master, so that a new leader already knows.
pub(super) async fn watch_ports(monitor: &Monitor) {
    let ports = &monitor.api_ports;
    loop {
        sleep(TEST_INTERVAL).await;

        let mut tests = Vec::new();
        for (node_id, member) in monitor.node.replica.health().members {
            let serves_health = monitor.clocks.has_reading(node_id);
            if node_id != monitor.node.info.node_id && lock(ports).needs_test(node_id, &member, serves_health)
            {
                tests.push(find_closed(monitor, node_id));
            }
        }

        let results = join_all(tests).await;
        lock(ports).record(results.into_iter().flatten());
    }
}

/// Returns `node_id` if that master's port is closed. A name that does not resolve says nothing about it.
async fn find_closed(monitor: &Monitor, node_id: u64) -> Option<u64> {
    let address = monitor.node.replica.status().members.get(&node_id)?.0.api_addr.clone();
    let resolved = timeout(CONNECT_TIMEOUT, resolver::resolve_address(&address)).await.ok()?.ok()?;

    match timeout(CONNECT_TIMEOUT, resolver::connect_to_any(&resolved)).await {
        Ok(Ok(_)) => None,
        Ok(Err(_)) | Err(_) => Some(node_id),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::fault_tests::{summarize, three_masters};

    #[test]
    fn a_closed_port_outlasts_the_complaint_and_ends_with_its_repair() {
        let mut ports = ApiPorts::default();
        let mut member = MemberHealth::default();
        member.responds = true;

        for (fault, serves_health, is_closed, expected) in [
            (Some(Fault::ClientsCutOff), true, true, ""),
            (Some(Fault::ClientsCutOff), true, true, "master_impaired m2 port"),
            (None, true, true, "master_impaired m2 port"),
            (None, false, false, ""),
            (None, false, true, ""),
            (None, false, true, "master_impaired m2 port"),
            (Some(Fault::Partitioned), false, true, ""),
        ] {
            member.fault = fault;
            let has_failed = ports.needs_test(2, &member, serves_health) && is_closed;
            ports.record(has_failed.then_some(2));
            assert_eq!(summarize(&ports.find_problems(&three_masters())), expected);
        }

        member.fault = None;
        assert!(!ports.needs_test(2, &member, true), "a healthy master costs no connection");
    }
}
