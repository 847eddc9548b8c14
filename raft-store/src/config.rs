//! Replica configuration: node ID, data directory, addresses, timeouts and limits.
//!
//! [`Config`] is plain data, validated when the store is opened. This module reads no flags, environment variables or
//! files.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::error::OpenError;

/// Node ID of a replica. IDs are never reused: a voter that lost its disk rejoins with a new one.
pub type NodeId = u64;

/// Addresses of a replica. `api_addr` is opaque to the store and is replicated with the membership.
#[derive(Clone, Debug, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Peer {
    /// `host:port` of the peer listener.
    pub peer_addr: String,
    /// `host:port` of the public API of that process; the store only passes it on.
    pub api_addr: String,
}

impl std::fmt::Display for Peer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} (api {})", self.peer_addr, self.api_addr)
    }
}

/// Upper limit of the election timeout. A longer failover would be an outage.
const MAX_ELECTION_MS: u64 = 60_000;

const DEFAULT_SNAPSHOT_ENTRIES: u64 = 100_000;
const DEFAULT_SNAPSHOT_BYTES: u64 = 64 << 20;
const DEFAULT_KEEP_ENTRIES: u64 = 50_000;
const DEFAULT_KEEP_BYTES: u64 = 256 << 20;

/// Heartbeat and election timers, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// Interval between the leader's heartbeats. A follower that has acknowledged the last one is spared the next.
    pub heartbeat_ms: u64,
    /// Minimum election timeout: how long a follower waits before it requests votes.
    pub election_min_ms: u64,
    /// Maximum election timeout. A follower also rejects vote requests for this long after hearing from its leader.
    pub election_max_ms: u64,
}

impl Timing {
    /// For nearby replicas with an fsync latency of milliseconds. Failover takes less than half a second.
    pub const LAN: Timing = Timing { heartbeat_ms: 30, election_min_ms: 100, election_max_ms: 150 };
    /// For distant replicas or slow disks. Failover takes less than two seconds.
    pub const WAN: Timing = Timing { heartbeat_ms: 100, election_min_ms: 500, election_max_ms: 1000 };

    /// Returns the longest round trip between two replicas that these timers are made for.
    pub fn max_round_trip(self) -> Duration {
        // An election takes two round trips, and must end before the next one begins.
        Duration::from_millis(self.election_min_ms) * 9 / 20
    }

    /// A follower gets no heartbeat for this long after a message that it has acknowledged. So an idle one gets every
    /// second heartbeat and a busy one none, while a lost heartbeat is repeated after one interval.
    pub(crate) fn heartbeat_skip_ms(self) -> u64 {
        self.heartbeat_ms * 3 / 2
    }

    /// Returns the silence of the leader after which a heartbeat is overdue. It is below the minimum election timeout.
    pub(crate) fn overdue_after(self) -> Duration {
        Duration::from_millis(self.heartbeat_ms) * 3
    }
}

impl Default for Timing {
    fn default() -> Self {
        Timing::LAN
    }
}

/// Thresholds for a replica's free disk space and fsync latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskLimits {
    /// Below this much free space, the replica transfers leadership and avoids campaigning. 0 disables all disk space
    /// monitoring.
    pub low_bytes: u64,
    /// Below this much free space, a leader rejects commands. Below a quarter of it, a follower rejects entries.
    pub full_bytes: u64,
    /// A second counts as slow if its p99 fsync latency exceeds this. Zero disables the check.
    pub slow_sync: Duration,
    /// A leader transfers leadership after this many consecutive slow seconds. Whole seconds, at most 59.
    pub slow_for: Duration,
}

impl DiskLimits {
    /// For a dedicated disk with gigabytes of free space and an fsync latency of milliseconds.
    pub const DEFAULT: DiskLimits = DiskLimits {
        low_bytes: 1 << 30,
        full_bytes: 256 << 20,
        slow_sync: Duration::from_millis(100),
        slow_for: Duration::from_secs(10),
    };
}

impl Default for DiskLimits {
    fn default() -> Self {
        DiskLimits::DEFAULT
    }
}

/// Settings for joining an existing cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Join {
    /// Peer addresses (`host:port`) of existing members. Any member will do.
    pub contacts: Vec<String>,
    /// Whether to become a voter after catching up. Otherwise the replica stays a learner until it is promoted.
    pub vote: bool,
}

/// Configuration of a replica.
#[derive(Clone, Debug)]
pub struct Config {
    /// Node ID of this replica.
    pub node_id: NodeId,
    /// Data directory for the log, its guard file and the snapshots. Created if missing; only one process can use it at
    /// a time.
    pub dir: PathBuf,
    /// Bind address of the peer listener. Port 0 picks a free port; see `RaftStore::peer_listen_addr`.
    pub peer_listen: SocketAddr,
    /// Addresses that this replica advertises to the others.
    pub me: Peer,
    /// Shared secret that every peer must present. With `None`, only peers without a secret are accepted.
    pub secret: Option<String>,
    /// Feature level of this build, defined by the application. The store only reports it to peers; see
    /// `Status::levels`.
    pub level: u32,
    /// Heartbeat and election timers.
    pub timing: Timing,
    /// A leader that has not heard from a quorum for this long reports itself as a follower. Raised to two election
    /// timeouts if it is shorter.
    pub leader_contact_timeout: Duration,
    /// Number of applied entries that triggers a snapshot.
    pub snapshot_every_entries: u64,
    /// Bytes of applied commands that trigger a snapshot, if reached before `snapshot_every_entries`.
    pub snapshot_every_bytes: u64,
    /// Number of entries kept in the log after a snapshot covers them, so that a lagging replica can catch up without a
    /// snapshot transfer.
    pub keep_entries: u64,
    /// Limit on the entries retained by `keep_entries`, in bytes of commands.
    ///
    /// While this field and the three before it have their defaults, both limits in bytes are lowered to 16 times the
    /// size of the last snapshot, but not below 16 MiB.
    pub keep_bytes: u64,
    /// Thresholds for free disk space and fsync latency.
    pub disk: DiskLimits,
    /// Control file for disk fault injection in tests. `None` in production.
    pub faults: Option<PathBuf>,
    /// Maximum size of a command in bytes.
    pub max_command_bytes: usize,
    /// Joins an existing cluster with the node ID from [`RaftStore::claim`](crate::RaftStore::claim). Has no effect
    /// once the replica has joined.
    pub join: Option<Join>,
}

impl Config {
    /// Returns a configuration with defaults for all other fields.
    pub fn new(node_id: NodeId, dir: impl Into<PathBuf>, peer_listen: SocketAddr, me: Peer) -> Config {
        Config {
            node_id,
            dir: dir.into(),
            peer_listen,
            me,
            secret: None,
            level: 0,
            timing: Timing::default(),
            leader_contact_timeout: Duration::from_secs(1),
            snapshot_every_entries: DEFAULT_SNAPSHOT_ENTRIES,
            snapshot_every_bytes: DEFAULT_SNAPSHOT_BYTES,
            keep_entries: DEFAULT_KEEP_ENTRIES,
            keep_bytes: DEFAULT_KEEP_BYTES,
            disk: DiskLimits::default(),
            faults: None,
            max_command_bytes: 1 << 20,
            join: None,
        }
    }

    /// Rejects invalid values and timer combinations under which elections cannot work.
    pub(crate) fn validate(&self) -> Result<(), OpenError> {
        let Timing { heartbeat_ms, election_min_ms, election_max_ms } = self.timing;
        let invalid = |reason: String| Err(OpenError::Config(reason));

        if heartbeat_ms == 0 || election_min_ms <= heartbeat_ms.saturating_mul(3) {
            return invalid(format!(
                "election_min_ms {election_min_ms} must exceed three heartbeats of {heartbeat_ms} ms"
            ));
        }
        // Replicas that time out at the same moment split the vote.
        if election_max_ms < election_min_ms.saturating_add(40) {
            return invalid(format!(
                "election_max_ms {election_max_ms} must exceed election_min_ms {election_min_ms} by 40 ms or more"
            ));
        }
        if election_max_ms > MAX_ELECTION_MS {
            return invalid(format!("election_max_ms {election_max_ms} is more than {MAX_ELECTION_MS} ms"));
        }

        let DiskLimits { low_bytes, full_bytes, slow_for, .. } = self.disk;
        if low_bytes > 0 && low_bytes < full_bytes {
            return invalid(format!("low_bytes {low_bytes} must not be less than full_bytes {full_bytes}"));
        }
        if slow_for.as_secs() == 0 || slow_for.as_secs() > 59 {
            return invalid(format!("slow_for {slow_for:?} must be between 1 and 59 seconds"));
        }

        if self.max_command_bytes == 0 || self.max_command_bytes > 16 << 20 {
            return invalid(format!(
                "max_command_bytes {} must be between 1 and 16 MiB",
                self.max_command_bytes
            ));
        }
        if let Some(secret) = &self.secret
            && (secret.is_empty() || !secret.bytes().all(|b| (0x21..=0x7e).contains(&b)))
        {
            return invalid("the secret must be non-empty printable ASCII without spaces".to_owned());
        }
        if self.snapshot_every_entries == 0 || self.snapshot_every_bytes == 0 {
            return invalid("the snapshot interval must be at least one entry and one byte".to_owned());
        }
        Ok(())
    }

    /// Returns whether the application has left the length of the log to the store.
    pub(crate) fn has_default_retention(&self) -> bool {
        self.snapshot_every_entries == DEFAULT_SNAPSHOT_ENTRIES
            && self.snapshot_every_bytes == DEFAULT_SNAPSHOT_BYTES
            && self.keep_entries == DEFAULT_KEEP_ENTRIES
            && self.keep_bytes == DEFAULT_KEEP_BYTES
    }

    /// Returns how recently a peer must have responded to count as reachable.
    pub(crate) fn liveness_timeout(&self) -> Duration {
        Duration::from_millis(2 * self.timing.election_max_ms)
    }

    /// Returns the leader contact timeout, raised to at least two election timeouts.
    pub(crate) fn contact_timeout(&self) -> Duration {
        self.leader_contact_timeout.max(Duration::from_millis(2 * self.timing.election_max_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Config {
        Config::new(1, "/nowhere", ([127, 0, 0, 1], 0).into(), Peer::default())
    }

    #[test]
    fn the_defaults_are_accepted() {
        for timing in [Timing::LAN, Timing::WAN] {
            Config { timing, ..config() }.validate().unwrap();
        }
    }

    #[test]
    fn invalid_timers_are_rejected() {
        for (hb, min, max) in
            [(0, 100, 150), (50, 150, 300), (30, 100, 139), (30, 100, 60_001), (u64::MAX, 9, 99)]
        {
            let mut c = config();
            c.timing = Timing { heartbeat_ms: hb, election_min_ms: min, election_max_ms: max };
            assert!(c.validate().is_err(), "{hb}/{min}/{max}");
        }
    }

    #[test]
    fn invalid_disk_limits_are_rejected() {
        let with = |disk| Config { disk, ..config() }.validate();
        let defaults = DiskLimits::default();
        assert!(with(DiskLimits { low_bytes: defaults.full_bytes - 1, ..defaults }).is_err());
        assert!(with(DiskLimits { low_bytes: 0, ..defaults }).is_ok(), "off");
        assert!(with(DiskLimits { slow_for: Duration::from_millis(999), ..defaults }).is_err());
        assert!(with(DiskLimits { slow_for: Duration::from_secs(60), ..defaults }).is_err());
    }

    #[test]
    fn the_contact_timeout_has_a_floor() {
        let mut c = config();
        c.leader_contact_timeout = Duration::from_millis(1);
        assert_eq!(c.contact_timeout(), Duration::from_millis(300));
    }
}
