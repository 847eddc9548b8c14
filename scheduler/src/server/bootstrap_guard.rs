//! Bootstrap guard: keeps a master that lost its disk, and still has `--bootstrap`, from creating a second cluster.
//!
//! The Raft store asks the other masters of `--masters`. A master that lists none, like the first of a secure cluster,
//! listens for them instead. It does so before it writes anything, so that a refusal leaves no CA or client file.

use std::net::SocketAddr;
use std::time::Duration;

use tepui_raft_store::wait_for_cluster_member;
use tepui_std_ext::fs::AtomicWrite;

use super::error::ServerError;
use super::startup::listen;
use crate::config::Config;
use crate::layout::REJOINED_FILE;

/// Records a refusal. A service manager keeps restarting the master, also after `tepui raft remove`, when no other
/// master connects to it any more.
const REFUSAL_FILE: &str = "bootstrap-refused";
/// A leader that is sending retries an unreachable master about five times in this period.
const RETRY_PERIOD: Duration = Duration::from_secs(1);
/// Masters without a leader request votes at least once in this many election timeouts.
const LISTEN_ELECTION_TIMEOUTS: u32 = 3;

/// Fails if this start would create a cluster at the address of an existing cluster's master.
pub(super) async fn ensure_no_existing_cluster(config: &Config) -> Result<(), ServerError> {
    if !config.bootstrap || config.has_raft_data() {
        return Ok(());
    }

    let path = config.work_dir.join(REFUSAL_FILE);
    for refusal_file in [path.clone(), config.work_dir.join(REJOINED_FILE)] {
        let unreadable = |source| ServerError::File { what: "read", path: refusal_file.clone(), source };
        if refusal_file.try_exists().map_err(unreadable)? {
            return Err(ServerError::ClusterExists { refusal_file });
        }
    }

    // Local clusters start without the delay: no other host can know their masters.
    let is_local = config.ip.is_loopback() || config.peer_port == 0;
    if is_local || config.masters.len() > 1 {
        return Ok(());
    }

    let address = SocketAddr::new(config.ip, config.peer_port);
    let period = listen_period(config);

    tracing::info!(?period, "listening for masters of an existing cluster before the bootstrap");
    let member = match tokio::time::timeout(period, wait_for_cluster_member(listen(address)?)).await {
        Ok(member) => member.map_err(|source| ServerError::Listen { address, source })?,
        Err(_) => return Ok(()),
    };

    tracing::warn!(%member, "a master of an existing cluster connected to the peer port");
    let record = format!("A master of an existing cluster connected from {member} to {address}.\n");
    match AtomicWrite::new(&path).write(record.as_bytes()) {
        Ok(()) => Err(ServerError::ClusterExists { refusal_file: path }),
        Err(source) => Err(ServerError::File { what: "write", path, source }),
    }
}

/// Returns the time within which a master of an existing cluster connects, if its timers are those of `config`.
fn listen_period(config: &Config) -> Duration {
    let election_timeout = Duration::from_millis(config.raft_timing.election_max_ms);
    // The lost disk may have cost the leader its quorum. It then pauses for the Raft store's contact timeout at a time.
    let leader_pause = config.timers.leader_contact_timeout.max(election_timeout.saturating_mul(2));

    let for_leader = leader_pause.saturating_add(RETRY_PERIOD);
    for_leader.max(election_timeout.saturating_mul(LISTEN_ELECTION_TIMEOUTS))
}

#[cfg(test)]
mod tests {
    use tepui_raft_store::Timing;

    use super::*;

    #[tokio::test]
    async fn a_master_whose_rejoin_failed_creates_no_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { bootstrap: true, ..Config::new(1, dir.path()) };
        std::fs::create_dir_all(dir.path().join("raft/successor")).unwrap();
        std::fs::write(dir.path().join(REJOINED_FILE), "").unwrap();

        let result = ensure_no_existing_cluster(&config).await;
        assert!(matches!(result, Err(ServerError::ClusterExists { .. })), "{result:?}");
    }

    #[test]
    fn the_listen_period_outlasts_the_pause_of_a_leader_without_a_quorum() {
        let slow = Timing { election_max_ms: 10_000, ..Timing::WAN };
        let cases = [(Timing::LAN, 1, 2), (Timing::WAN, 1, 3), (Timing::LAN, 5, 6), (slow, 1, 30)];

        for (timing, contact_timeout_seconds, expected_seconds) in cases {
            let mut config = Config::new(1, "unused");
            config.raft_timing = timing;
            config.timers.leader_contact_timeout = Duration::from_secs(contact_timeout_seconds);

            assert_eq!(listen_period(&config), Duration::from_secs(expected_seconds), "{timing:?}");
        }
    }

    #[tokio::test]
    async fn an_unreadable_refusal_creates_no_cluster() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { bootstrap: true, ..Config::new(1, dir.path()) };
        std::os::unix::fs::symlink(REFUSAL_FILE, dir.path().join(REFUSAL_FILE)).unwrap();

        let result = ensure_no_existing_cluster(&config).await;
        assert!(matches!(result, Err(ServerError::File { .. })), "{result:?}");
    }
}
