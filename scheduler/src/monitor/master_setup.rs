//! Setup of the masters: flags that must be the same on all, a leftover `--bootstrap`, and missing uploaded files.
//!
//! None of these shows until a failover or a lost disk, so the leader collects a report from every master.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use tepui_proto::release::Release;
use tepui_std_ext::sync::lock;

use super::Monitor;
use super::object::Subject;
use super::problem::{self, Cause, Problem};
use crate::node::Node;
use crate::replication::peer_reports::SETUP_QUERY;

const QUERY_INTERVAL: Duration = Duration::from_secs(10);
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

/// Prefixes of the flags that decide what a master stores, deletes, gives up or allows.
const SHARED_FLAGS: [&str; 15] = [
    "agent_failover_grace",
    "agent_ping_timeout",
    "agent_removal_rate_limit",
    "artifact_",
    "authenticate_",
    "backup_",
    "checkpoint_",
    "driver_lease",
    "framework_failover_grace",
    "max_agent_ping_timeouts",
    "recovery_agent_removal_limit",
    "registry_max_",
    "roles",
    "root_submissions",
    "team_webhook_hosts",
];

/// The latest report of each master, by node ID.
pub(super) type SetupReports = BTreeMap<u64, SetupReport>;

#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct SetupReport {
    flags: BTreeMap<String, String>,
    /// It has `--bootstrap`, and other hosts can reach it.
    would_bootstrap: bool,
    /// Its `--backup-path` is on the file system of its `--work-dir`.
    has_local_backups: bool,
    missing_artifacts: usize,
    /// Absent before 0.5.0.
    pub(super) release: Option<Release>,
}

impl SetupReport {
    fn of(monitor: &Monitor) -> Self {
        let is_shared = |name: &str| SHARED_FLAGS.iter().any(|prefix| name.starts_with(prefix));
        let mut flags: BTreeMap<_, _> =
            monitor.node.info.flags.iter().filter(|(name, _)| is_shared(name)).cloned().collect();
        let acls = Sha256::digest(format!("{:?}", monitor.node.security.acls()));
        flags.insert("acls".to_owned(), format!("{:?}", acls.to_vec()));

        let has_bootstrap =
            monitor.node.info.flags.iter().any(|(name, value)| name == "bootstrap" && value == "true");
        Self {
            flags,
            would_bootstrap: has_bootstrap && !monitor.node.info.is_on_loopback(),
            has_local_backups: monitor.has_local_backups.load(Ordering::Relaxed),
            missing_artifacts: monitor.node.artifacts.missing.load(Ordering::Relaxed),
            release: Some(Release::current()),
        }
    }
}

pub(super) async fn poll_reports(monitor: &Monitor) {
    let published = &monitor.node.applied_state.reports.setup;
    let read_own = || Some(SetupReport::of(monitor));
    exchange_reports(&monitor.node, SETUP_QUERY, read_own, published, &monitor.setups).await;
}

/// Publishes this master's report. The leader also collects those of the others.
pub(super) async fn exchange_reports<T: Clone + Serialize + DeserializeOwned>(
    node: &Node,
    query: &'static [u8],
    read_own: impl Fn() -> Option<T>,
    published: &ArcSwap<Vec<u8>>,
    collected: &Mutex<BTreeMap<u64, T>>,
) {
    loop {
        let own = read_own();
        published.store(Arc::new(serde_json::to_vec(&own).unwrap_or_default()));
        let mut reports = BTreeMap::from_iter(own.map(|report| (node.info.node_id, report)));

        let is_leader = node.role.borrow().is_leader();
        for (node_id, (peer, _)) in node.replica.status().members {
            if !is_leader || node_id == node.info.node_id {
                continue;
            }

            let response = node.replica.query_peer(node_id, peer, Bytes::from_static(query), QUERY_TIMEOUT);
            let report = match response.await {
                Some(response) => serde_json::from_slice(&response).ok(),
                None => lock(collected).get(&node_id).cloned(),
            };
            reports.extend(report.map(|report| (node_id, report)));
        }

        *lock(collected) = reports;
        tokio::time::sleep(QUERY_INTERVAL).await;
    }
}

/// Finds the problems in the reports that master `own_id` has collected.
pub(super) fn check(own_id: u64, reports: &SetupReports) -> Vec<Problem> {
    let Some(own) = reports.get(&own_id) else { return Vec::new() };

    let mut problems = Vec::new();
    for (node_id, report) in reports {
        let mut raise = |kind, predicate: &str, why: &str, remedy| {
            let cause = Cause::new(why, remedy, "tepui raft status");
            problems.push(Problem::new(kind, Subject::master(*node_id), predicate, cause));
        };

        let different = list_different_flags(own, report);
        if !different.is_empty() {
            let why = format!("it differs from master {own_id} in {}", different.join(", "));
            let remedy = "Give all masters the same values, and restart or reload those that you change.";
            raise(problem::MASTER_FLAGS, "has other flags than the leader", &why, remedy);
        }

        if report.would_bootstrap && reports.len() > 1 {
            let why = "if it loses its disk while the others are unreachable, it creates a second cluster";
            let remedy = "Remove --bootstrap from its flags or settings, and restart it.";
            raise(problem::MASTER_BOOTSTRAP, "still has --bootstrap", why, remedy);
        }

        if report.has_local_backups {
            let why = "its --backup-path is on the file system of its --work-dir, and would be lost with it";
            let remedy = "Mount another host's disk there, or use an s3:// path.";
            raise(problem::BACKUP_LOCAL, "keeps backups on its own disk", why, remedy);
        }

        if report.missing_artifacts > 0 {
            let why =
                format!("it has no intact copy of {} of the uploaded files in use", report.missing_artifacts);
            let remedy = "Unless the number falls, read its log. If no master has a file, upload it again.";
            raise(problem::ARTIFACT_COPIES, "lacks uploaded files", &why, remedy);
        }
    }
    problems
}

/// A flag that only one release has is no difference.
fn list_different_flags(own: &SetupReport, other: &SetupReport) -> Vec<String> {
    let different = own
        .flags
        .iter()
        .filter(|(name, value)| other.flags.get(*name).is_some_and(|theirs| theirs != *value));
    different.map(|(name, _)| format!("--{}", name.replace('_', "-"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_flag(name: &str, value: &str) -> SetupReport {
        SetupReport { flags: [(name.to_owned(), value.to_owned())].into(), ..SetupReport::default() }
    }

    fn list_kinds(reports: &SetupReports) -> Vec<&'static str> {
        check(1, reports).iter().map(|problem| problem.kind.name).collect()
    }

    #[test]
    fn a_standby_that_would_take_no_backups_is_reported() {
        let reports = SetupReports::from([
            (1, with_flag("backup_path", "/b")),
            (2, with_flag("backup_path", "/b")),
            (3, with_flag("backup_path", "")),
            (4, with_flag("of_another_release", "")),
        ]);
        assert_eq!(list_kinds(&reports), ["master_flags"]);
        assert_eq!(check(1, &reports)[0].cause.why, "It differs from master 1 in --backup-path.");
    }

    #[test]
    fn bootstrap_is_reported_once_there_are_other_masters() {
        let mut reports =
            SetupReports::from([(1, SetupReport { would_bootstrap: true, ..SetupReport::default() })]);
        assert!(list_kinds(&reports).is_empty());

        reports.insert(2, SetupReport::default());
        assert_eq!(list_kinds(&reports), ["master_bootstrap"]);
    }

    #[test]
    fn backups_on_the_masters_own_disk_are_reported() {
        let reports =
            SetupReports::from([(1, SetupReport { has_local_backups: true, ..SetupReport::default() })]);
        assert_eq!(list_kinds(&reports), ["backup_local"]);
    }

    #[test]
    fn missing_uploads_are_reported() {
        let reports =
            SetupReports::from([(1, SetupReport { missing_artifacts: 1, ..SetupReport::default() })]);
        assert_eq!(list_kinds(&reports), ["artifact_copies"]);
    }

    #[test]
    fn every_shared_flag_exists() {
        let flags = crate::settings::flags(&crate::Config::new(1, "unused"));
        for prefix in SHARED_FLAGS {
            assert!(flags.iter().any(|(name, _)| name.starts_with(prefix)), "{prefix}");
        }
    }
}
