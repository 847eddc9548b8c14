//! Health of the masters: whether one leads, whose disk is at fault, and how long a failover took.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use tepui_proto::observation::Cause as FaultCause;
use tepui_raft_store::{DiskLevel, Status};
use tepui_std_ext::clock::unix_time_ms;
use tepui_std_ext::sync::lock;

use super::Monitor;
use super::fault::HostFault;
use super::object::Subject;
use super::problem::{self, Cause, Problem};
use crate::replication::peer_reports::DISK_QUERY;
use crate::replication::role::Role;

const QUERY_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval between samples during a failover, whose duration is overstated by up to this plus two heartbeats.
const CONTACT_INTERVAL: Duration = Duration::from_millis(50);
/// The same while there is a leader. A failover begins with a change of this master's role.
const STEADY_CONTACT_INTERVAL: Duration = Duration::from_secs(1);
/// A master that learns of an election later than this cannot tell how long the others had no leader.
const MAX_ELECTION_AGE_MS: u64 = 5_000;

#[derive(Serialize, Deserialize)]
pub(super) struct DiskReport {
    is_low: bool,
    is_full: bool,
    is_slow: bool,
    free_mib: u64,
    sync_p99_ms: u64,
}

#[derive(Default)]
pub(super) struct LeaderContact {
    epoch: u64,
    /// The term of the leader of `epoch`, if it still led at the last sample.
    steady_term: Option<u64>,
    /// When the leader of `epoch` was last known to have a quorum.
    last_ms: Option<u64>,
    /// Elections that the timeline does not have yet.
    pub(super) elections: Vec<Election>,
}

pub(super) struct Election {
    pub(super) epoch: u64,
    pub(super) node_id: u64,
    pub(super) at_ms: u64,
    /// Time since the last contact with the previous leader.
    pub(super) duration_ms: Option<u64>,
}

/// Returns the leader, unless this master has lost contact with it.
pub(super) fn find_leader(monitor: &Monitor, status: &Status) -> Option<u64> {
    let has_lost_contact = *monitor.node.role.borrow() == Role::Following { leader: None };
    // A blocked leader cannot step down.
    let leads_alone = status.leader == Some(status.node_id) && !monitor.node.has_majority();

    if has_lost_contact || leads_alone { None } else { status.leader }
}

pub(super) fn check_leader(monitor: &Monitor, status: &Status) -> Option<Problem> {
    if find_leader(monitor, status).is_some() {
        return None;
    }

    let voters = status.members.values().filter(|(_, voter)| *voter).count();
    let why = match voters {
        0 => "this master is in no cluster yet; the first master needs --bootstrap".to_owned(),
        _ => format!(
            "an election needs {} of the {voters} masters. Tasks keep running, but none can start, and what master {} \
             shows may be out of date",
            voters / 2 + 1,
            status.node_id
        ),
    };

    let peers: Vec<_> = status.members.values().map(|(peer, _)| peer.peer_addr.as_str()).collect();
    let ports = if peers.is_empty() { String::new() } else { format!(": {}", peers.join(", ")) };
    let remedy =
        format!("Check that a majority of the masters runs and reaches each other's peer ports{ports}");
    let cause = Cause::reported(&why, &remedy, "tepui raft status");

    let problem = Problem::new(problem::NO_LEADER, Subject::cluster(), "", cause);
    let since_ms = lock(&monitor.contact).last_ms.unwrap_or(monitor.node.info.started_wall_ms);
    Some(Problem { what: "The cluster has no leader".to_owned(), ..problem }.since(since_ms))
}

/// Reports the masters that have committed other entries than this one.
pub(super) fn check_forks(monitor: &Monitor) -> Vec<Problem> {
    let diverged = monitor.node.replica.store().map(|store| store.diverged_members()).unwrap_or_default();
    let problems = diverged.into_iter().map(|node_id| {
        let why = "a master was started from an older copy of its disk, and formed a majority without these writes";
        let remedy = "Copy the work directories of all masters first. Then `tepui raft recover` on its host keeps \
            its writes, and `tepui raft rejoin` keeps those of the others instead.";
        let cause = Cause::new(why, remedy, "tepui raft status");
        let predicate = "holds acknowledged writes that the cluster has lost";
        Problem::new(problem::MASTER_DIVERGED, Subject::master(node_id), predicate, cause)
    });
    problems.collect()
}

/// Reports the masters that lack checkpoint files, given their numbers by node ID.
pub(super) fn check_copies(missing: impl IntoIterator<Item = (u64, usize)>) -> Vec<Problem> {
    let problems = missing.into_iter().filter(|(_, count)| *count > 0).map(|(node_id, count)| {
        let why = format!("it has no intact copy of {count} of the files that streams keep in the cluster");
        let remedy =
            "Unless the number falls, read its log. Do not remove or wipe another master until it is 0.";
        let cause = Cause::new(&why, remedy, "tepui raft status");
        Problem::new(problem::CHECKPOINT_COPIES, Subject::master(node_id), "lacks checkpoint files", cause)
    });
    problems.collect()
}

/// Checks this master's disk, and asks the members that Raft considers unfit about theirs.
pub(super) async fn check_disks(monitor: &Monitor, status: &Status) -> Vec<Problem> {
    let storage = monitor.node.replica.storage();
    let own = DiskReport {
        is_low: storage.level >= DiskLevel::Low,
        is_full: storage.level >= DiskLevel::Full,
        is_slow: storage.slow,
        free_mib: storage.free_bytes.unwrap_or(0) >> 20,
        sync_p99_ms: storage.sync_p99.unwrap_or_default().as_millis() as u64,
    };
    monitor.node.applied_state.reports.disk.store(Arc::new(serde_json::to_vec(&own).unwrap_or_default()));

    let is_unfit =
        |id: &u64| *id != status.node_id && storage.unfit_members.contains(id) && !status.silent.contains(id);
    let queries =
        status.members.iter().filter(|(id, _)| is_unfit(id)).map(|(id, (peer, _))| {
            let response = monitor.node.replica.query_peer(
                *id,
                peer.clone(),
                Bytes::from_static(DISK_QUERY),
                QUERY_TIMEOUT,
            );
            async move {
                describe_disk(status, *id, serde_json::from_slice(&response.await.unwrap_or_default()).ok())
            }
        });

    let mut problems = join_all(queries.collect::<Vec<_>>()).await;
    problems.push(describe_disk(status, status.node_id, Some(own)));
    problems.into_iter().flatten().collect()
}

fn describe_disk(status: &Status, node_id: u64, report: Option<DiskReport>) -> Option<Problem> {
    let free_space = "Free space on the disk of its --work-dir. Never delete files in raft/.";
    let (kind, state, why, remedy) = match report {
        Some(DiskReport { is_full: true, free_mib, .. }) => {
            let why = format!(
                "{free_mib} MiB are free, too little for --disk-full. As the leader, it rejects writes"
            );
            (problem::MASTER_DISK_FULL, "full", why, free_space)
        }
        Some(DiskReport { is_low: true, free_mib, .. }) => {
            let why = format!(
                "{free_mib} MiB are free, too little for --disk-low. It leads only if no other master can"
            );
            (problem::MASTER_DISK, "nearly full", why, free_space)
        }
        Some(DiskReport { is_slow: true, sync_p99_ms, .. }) => {
            let why = format!(
                "its fsync latency exceeded --slow-sync; the 99th percentile is now {sync_p99_ms} ms"
            );
            (problem::MASTER_DISK, "slow", why, "Move other work off the disk, or use a faster one.")
        }
        Some(_) => return None,
        None => {
            (problem::MASTER_DISK, "slow or full", "it has asked not to lead".to_owned(), "Read its log.")
        }
    };

    let cause = Cause::new(&why, remedy, "tepui raft status");
    let member = status.members.get(&node_id);
    let fault = member.map(|(peer, _)| HostFault::at_address(&peer.api_addr, Some(FaultCause::Disk)));
    Some(Problem {
        fault,
        ..Problem::new(kind, Subject::master(node_id), &format!("has a {state} disk"), cause)
    })
}

/// Times elections.
pub(super) async fn watch_leader(monitor: &Monitor) {
    let mut role = monitor.node.role.clone();
    loop {
        sample_contact(monitor);

        let is_steady = lock(&monitor.contact).steady_term.is_some();
        let interval = if is_steady { STEADY_CONTACT_INTERVAL } else { CONTACT_INTERVAL };
        if let Ok(Err(_)) = tokio::time::timeout(interval, role.changed()).await {
            tokio::time::sleep(interval).await;
        }
    }
}

impl LeaderContact {
    fn refresh(&mut self, monitor: &Monitor, now_ms: u64) {
        if let Some(age) = self.steady_term.and_then(|term| monitor.node.replica.contact_age(term)) {
            self.last_ms = Some(now_ms.saturating_sub(age.as_millis() as u64));
        }
    }
}

fn sample_contact(monitor: &Monitor) {
    let now_ms = unix_time_ms();
    let term = monitor.node.replica.status().term;
    let registry = &monitor.node.applied_state.latest().registry;
    let Some(leader) = &registry.leader else { return };

    let mut contact = lock(&monitor.contact);
    contact.refresh(monitor, now_ms);

    if contact.epoch != registry.epoch {
        let epoch = registry.epoch;
        let at_ms = leader.elected_wall_ms;
        let is_witness = contact.epoch + 1 == epoch && now_ms.abs_diff(at_ms) < MAX_ELECTION_AGE_MS;
        let duration_ms = match contact.last_ms.take() {
            Some(last_ms) if is_witness => Some(now_ms.saturating_sub(last_ms)),
            _ => None,
        };
        contact.elections.push(Election { epoch, node_id: leader.node_id, at_ms, duration_ms });
        contact.epoch = epoch;
    }

    let has_leader =
        matches!(*monitor.node.role.borrow(), Role::Serving { .. } | Role::Following { leader: Some(_) });
    contact.steady_term = (has_leader && term == leader.term).then_some(term);
    contact.refresh(monitor, now_ms);
}
