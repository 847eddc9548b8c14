//! Derives the problems of a cluster check from the servers' reports.

use serde::Serialize;
use tepui_http::doctor::{ClusterServer, LinkFault, LinkReport, ServerKind, ServerReport};
use tepui_std_ext::clock::MAX_SKEW_MS;
use tepui_std_ext::duration::format_duration_ms;

use super::cluster::{CheckOutcome, CheckedServer};

/// Every commit and every launch waits for a sync.
const MAX_SYNC_MS: f64 = 1_000.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ProblemCause {
    NoReport,
    Disk,
    Clock,
    Name,
    Down,
    Link,
    Silent,
    Mtu,
    Port,
    Delay,
}

#[derive(Debug, Serialize)]
pub(super) struct Problem {
    pub(super) cause: ProblemCause,
    /// The ID of the server that has the problem, or to which the links lead.
    pub(super) server: String,
    /// The servers at which those links start.
    pub(super) from: Vec<String>,
    pub(super) message: String,
}

pub(super) fn find(servers: &[CheckedServer], max_round_trip_ms: f64) -> Vec<Problem> {
    let mut problems = Vec::new();
    for target in servers {
        let own = match &target.outcome {
            CheckOutcome::Reported(report) => judge_host(report),
            CheckOutcome::Unsupported => Vec::new(),
            CheckOutcome::Failed { error } => vec![(ProblemCause::NoReport, format!("no report: {error}"))],
        };

        problems.extend(find_on_links(servers, &target.server, max_round_trip_ms));
        for (cause, message) in own {
            problems.push(Problem { cause, server: target.server.id.clone(), from: Vec::new(), message });
        }
    }
    problems
}

pub(super) fn find_link<'a>(source: &'a CheckedServer, target: &ClusterServer) -> Option<&'a LinkReport> {
    let CheckOutcome::Reported(report) = &source.outcome else { return None };
    report.links.iter().find(|link| link.to == target.id)
}

pub(super) fn format_skew(skew_ms: i64) -> String {
    let direction = if skew_ms > 0 { "ahead" } else { "behind" };
    format!("{} {direction}", format_duration_ms(skew_ms.unsigned_abs()))
}

fn judge_host(report: &ServerReport) -> Vec<(ProblemCause, String)> {
    let mut found = Vec::new();
    if let Some(error) = &report.disk.error {
        found.push((ProblemCause::Disk, format!("{error}; check the disk and its free space")));
    }
    if let Some(sync_ms) = report.disk.sync_ms.filter(|sync_ms| *sync_ms > MAX_SYNC_MS) {
        found.push((ProblemCause::Disk, format!("a sync took {sync_ms:.0} ms; check the disk and its load")));
    }
    if let Some(skew_ms) = report.clock_skew_ms.filter(|skew_ms| skew_ms.unsigned_abs() > MAX_SKEW_MS) {
        found.push((
            ProblemCause::Clock,
            format!("its clock is {}; correct it with NTP", format_skew(skew_ms)),
        ));
    }
    found
}

/// Returns one problem for all links to `target` that have the same fault.
fn find_on_links(servers: &[CheckedServer], target: &ClusterServer, max_round_trip_ms: f64) -> Vec<Problem> {
    let mut problems: Vec<Problem> = Vec::new();
    for source in servers {
        let Some(link) = find_link(source, target) else { continue };
        let mut found: Vec<_> = link.faults.iter().map(|fault| describe_fault(fault, target)).collect();

        let are_masters = source.server.kind == ServerKind::Master && target.kind == ServerKind::Master;
        if are_masters && source.server.id != target.id && link.round_trip_ms > Some(max_round_trip_ms) {
            let message = format!(
                "the round trip exceeds the {max_round_trip_ms:.0} ms that the masters' timers allow; use \
                 --raft-profile wan, or beyond 200 ms raise --raft-heartbeat and the --raft-election flags"
            );
            found.push((ProblemCause::Delay, message));
        }

        for (cause, message) in found {
            let from = source.server.id.clone();
            match problems.iter_mut().find(|known| known.message == message) {
                Some(known) => known.from.push(from),
                None => {
                    problems.push(Problem { cause, server: target.id.clone(), from: vec![from], message })
                }
            }
        }
    }
    problems
}

fn describe_fault(fault: &LinkFault, target: &ClusterServer) -> (ProblemCause, String) {
    let (cause, message) = match fault {
        LinkFault::Name { reason } => {
            return (ProblemCause::Name, format!("{reason}; check the name servers and its --hostname"));
        }
        LinkFault::Port { port } => {
            let ports = match target.kind {
                ServerKind::Master => "its --peer-port",
                ServerKind::Agent if target.task_port == Some(*port) => "the ports of its --resources",
                ServerKind::Agent => "its --internal-ports (32001-32767 by default)",
            };
            return (ProblemCause::Port, format!("port {port} is blocked; open {ports} in the firewall"));
        }
        LinkFault::Refused => {
            (ProblemCause::Down, "connections are refused; check that it runs, its --ip and the firewall")
        }
        LinkFault::Unreachable => {
            (ProblemCause::Link, "cannot connect; check its host, the route, and this port in the firewall")
        }
        LinkFault::Silent => {
            (ProblemCause::Silent, "connections get no response; check whether it is paused or overloaded")
        }
        LinkFault::LargePackets => (
            ProblemCause::Mtu,
            "large packets are lost; lower the hosts' MTU to that of the path, or admit ICMP",
        ),
        LinkFault::Other => {
            (ProblemCause::Link, "a fault that this release does not know; upgrade this client")
        }
    };
    (cause, message.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn checked(id: &str, kind: &str, report: Value) -> CheckedServer {
        CheckedServer {
            server: serde_json::from_value(json!({ "id": id, "kind": kind, "address": "" })).unwrap(),
            outcome: serde_json::from_value(report).map_or(CheckOutcome::Unsupported, CheckOutcome::Reported),
        }
    }

    #[test]
    fn faults_are_grouped_and_delay_counts_only_between_masters() {
        let links = json!([{ "to": "old", "round_trip_ms": 80, "faults": [{ "kind": "large_packets" }] }]);
        let servers = [
            checked("old", "master", Value::Null),
            checked(
                "m",
                "master",
                json!({ "clock_skew_ms": 900, "disk": { "error": "full" }, "links": links }),
            ),
            checked(
                "a",
                "agent",
                json!({ "clock_skew_ms": -60_000, "disk": { "sync_ms": 9 }, "links": links }),
            ),
        ];

        let summarize =
            |problem: &Problem| format!("{:?} {}>{}", problem.cause, problem.from.join(","), problem.server);
        let found: Vec<_> = find(&servers, 45.0).iter().map(summarize).collect();
        assert_eq!(found, ["Mtu m,a>old", "Delay m>old", "Disk >m", "Clock >a"]);
    }
}
