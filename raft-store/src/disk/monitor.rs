//! Storage monitor: once a second, checks the disk, transfers leadership if it is slow or nearly full, trims the log to
//! its size limit and updates the storage metrics.
//!
//! A cooldown after each transfer attempt keeps leadership from flapping. The measurements come from `log/latency.rs`,
//! `space.rs` and `snapshot_policy.rs`; `leadership/candidacy.rs` decides whether the replica campaigns.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior};

use crate::config::Config;
use crate::disk::snapshot_policy::SnapshotTrigger;
use crate::disk::space::{DiskLevel, SpaceMonitor};
use crate::error::HandOverError;
use crate::leadership::LeadershipGate;
use crate::leadership::transfer;
use crate::log::LogStore;
use crate::log::faults::FaultInjector;
use crate::status::Leadership;
use crate::types::Raft;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Cooldown after a leadership transfer or an attempt at one. It is long because a disk may be slow only under a
/// leader's load.
const TRANSFER_COOLDOWN: Duration = Duration::from_secs(60);
/// Cooldown after a successful transfer caused by low disk space. It is shorter because free space does not depend on
/// leadership, but still limits how often leadership moves to a successor that then fails.
const LOW_SPACE_COOLDOWN: Duration = Duration::from_secs(10);
/// Timeout of a leadership transfer. Writes are blocked during the transfer.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval at which a leader with a full disk looks for a successor.
const FULL_DISK_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The storage monitor task.
pub(crate) struct StorageMonitor {
    config: Config,
    raft: Raft,
    gate: Arc<LeadershipGate>,
    log: LogStore,
    snapshot_trigger: Arc<SnapshotTrigger>,
    space: Option<SpaceMonitor>,
    /// Time of the last transfer attempt, and whether it succeeded.
    last_transfer: Option<(Instant, bool)>,
    /// The stalled commit index and the start of the stall, while uncommitted entries are waiting.
    stalled: Option<(Option<u64>, Instant)>,
}

impl StorageMonitor {
    pub(crate) fn new(
        config: &Config,
        raft: Raft,
        gate: Arc<LeadershipGate>,
        log: LogStore,
        snapshot_trigger: Arc<SnapshotTrigger>,
    ) -> Self {
        let faults = FaultInjector::from_control_file(config.faults.as_deref());
        let space = SpaceMonitor::new(&config.dir, config.disk, faults);
        StorageMonitor {
            config: config.clone(),
            raft,
            gate,
            log,
            snapshot_trigger,
            space: space.is_enabled().then_some(space),
            last_transfer: None,
            stalled: None,
        }
    }

    /// Runs until dropped.
    pub(crate) async fn run(mut self) {
        let mut ticker = tokio::time::interval(CHECK_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let gate = Arc::clone(&self.gate);

        loop {
            let leads_on_full_disk = self.is_leader() && self.gate.health().level() >= DiskLevel::Full;
            tokio::select! {
                biased;
                _ = ticker.tick() => {
                    self.check_space().await;
                    self.check_latency();
                    self.check_commit_stall();
                    self.trim_log().await;
                }
                // This replica may just have been elected as a last resort.
                () = gate.await_change() => {}
                () = tokio::time::sleep(FULL_DISK_RETRY_INTERVAL), if leads_on_full_disk => {}
            }

            if self.gate.health().is_unfit() {
                self.try_transfer_leadership().await;
            }
        }
    }

    async fn check_space(&mut self) {
        let Some(mut space) = self.space.take() else { return };
        let measuring = crate::env::blocking::run(move || {
            let measured = space.measure();
            (space, measured)
        });
        // The check panicked: space is no longer monitored, and a full disk shows up as a write error.
        let Ok((space, measured)) = measuring.await else { return };
        self.space = Some(space);

        let (free, level) = match measured {
            Ok(measured) => measured,
            Err(error) => {
                tracing::warn!(%error, "failed to read free disk space");
                return;
            }
        };

        let before = self.gate.health().level();
        if level > before {
            tracing::warn!(free, ?level, "the disk of this replica is filling up");
        } else if level < before {
            tracing::info!(free, ?level, "the disk of this replica has more free space again");
        }
        self.gate.health().set_space(free, level);
    }

    fn check_latency(&self) {
        let limit = self.config.disk.slow_sync;
        let seconds = self.config.disk.slow_for.as_secs();
        let slow =
            !limit.is_zero() && self.log.latency().is_some_and(|latency| latency.is_slow(limit, seconds));

        let health = self.gate.health();
        if slow != health.slow() {
            health.set_slow(slow);
            if slow {
                tracing::warn!(?limit, seconds, "the disk of this replica is slow");
            } else {
                tracing::info!("the disk of this replica is no longer slow");
            }
        }
    }

    fn check_commit_stall(&mut self) {
        let metrics = self.raft.metrics();
        let (last, committed) = {
            let metrics = metrics.borrow_watched();
            (metrics.last_log_index, metrics.local_committed.map(|id| id.index))
        };

        let now = Instant::now();
        self.stalled = match self.stalled {
            _ if last <= committed => None,
            Some((stuck, since)) if stuck == committed => Some((stuck, since)),
            _ => Some((committed, now)),
        };

        let stall = self.stalled.map_or(Duration::ZERO, |(_, since)| now - since);
        self.gate.health().set_stall(stall);
    }

    /// Purges entries that are covered by the snapshot and exceed `keep_bytes`. Openraft itself limits the number of
    /// entries.
    async fn trim_log(&self) {
        let snapshot = self.raft.metrics().borrow_watched().snapshot.map(|id| id.index);
        if let Some(upto) =
            self.snapshot_trigger.purge_point(self.config.keep_bytes).filter(|upto| Some(*upto) <= snapshot)
        {
            // An error means that Raft has stopped, so the log no longer grows.
            drop(self.raft.trigger().purge_log(upto).await);
            self.snapshot_trigger.record_purged(upto);
        }
    }

    async fn try_transfer_leadership(&mut self) {
        let level = self.gate.health().level();
        let cooling_down =
            self.last_transfer.is_some_and(|(at, succeeded)| at.elapsed() < cooldown_after(level, succeeded));
        if cooling_down || !self.is_leader() {
            return;
        }

        let liveness_timeout = Duration::from_millis(2 * self.config.timing.election_max_ms);
        if !transfer::has_fit_successor(&self.raft, &self.gate, self.config.node_id, liveness_timeout) {
            return;
        }

        let result = transfer::transfer_leadership(
            &self.raft,
            &self.gate,
            self.config.node_id,
            None,
            liveness_timeout,
            TRANSFER_TIMEOUT,
        )
        .await;

        // Lost leadership or the lack of a candidate does not count as an attempt.
        if matches!(result, Ok(_) | Err(HandOverError::TimedOut { .. })) {
            self.last_transfer = Some((Instant::now(), result.is_ok()));
        }

        let low_space = level >= DiskLevel::Low;
        match result {
            Ok(to) => {
                tracing::warn!(to, low_space, "transferred leadership: the disk is slow or nearly full")
            }
            Err(error) => {
                tracing::warn!(%error, low_space, "failed to transfer leadership to a healthier replica")
            }
        }
    }

    fn is_leader(&self) -> bool {
        matches!(&*self.gate.watch().borrow(), Leadership::Leading(_))
    }
}

/// Returns the cooldown after a transfer attempt; `succeeded` is whether it succeeded. A leader that cannot accept
/// commands has no cooldown, since keeping leadership helps no client.
fn cooldown_after(level: DiskLevel, succeeded: bool) -> Duration {
    match level {
        DiskLevel::Full | DiskLevel::Exhausted => Duration::ZERO,
        DiskLevel::Low if succeeded => LOW_SPACE_COOLDOWN,
        DiskLevel::Low | DiskLevel::Enough => TRANSFER_COOLDOWN,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cooldown_applies_only_to_a_leader_that_accepts_commands() {
        for succeeded in [true, false] {
            assert_eq!(cooldown_after(DiskLevel::Enough, succeeded), TRANSFER_COOLDOWN, "slow");
            for level in [DiskLevel::Full, DiskLevel::Exhausted] {
                assert_eq!(cooldown_after(level, succeeded), Duration::ZERO, "{level:?}");
            }
        }
        assert_eq!(cooldown_after(DiskLevel::Low, true), LOW_SPACE_COOLDOWN);
        assert_eq!(cooldown_after(DiskLevel::Low, false), TRANSFER_COOLDOWN, "the transfer failed");
    }
}
