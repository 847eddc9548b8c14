//! Storage monitor: once a second, checks the disk, transfers leadership if it is slow or nearly full, trims the log to
//! its size limit and updates the storage metrics.
//!
//! A cooldown after each transfer attempt keeps leadership from flapping. The measurements come from `pace.rs`,
//! `space.rs` and `meter.rs`; `standing.rs` decides whether the replica campaigns.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, MissedTickBehavior};

use crate::config::Config;
use crate::error::HandOverError;
use crate::handover;
use crate::leadership::Gate;
use crate::log::LogStore;
use crate::log::faults::Faults;
use crate::meter::Meter;
use crate::space::{DiskLevel, Space};
use crate::status::Leadership;
use crate::types::Raft;

const EVERY: Duration = Duration::from_secs(1);
/// Cooldown after a leadership transfer or an attempt at one. It is long because a disk may be slow only under a
/// leader's load.
const PAUSE: Duration = Duration::from_secs(60);
/// Cooldown after a successful transfer caused by low disk space. It is shorter because free space does not depend on
/// leadership, but still limits how often clients notice a successor that starts serving and dies again.
const PAUSE_FOR_ROOM: Duration = Duration::from_secs(10);
/// Timeout of a leadership transfer. Writes are blocked during the transfer.
const HAND_OVER_WITHIN: Duration = Duration::from_millis(500);
/// Interval at which a leader with a full disk looks for a successor.
const SOON: Duration = Duration::from_millis(100);

/// The storage monitor task.
pub(crate) struct Caretaker {
    config: Config,
    raft: Raft,
    gate: Arc<Gate>,
    log: LogStore,
    meter: Arc<Meter>,
    space: Option<Space>,
    /// Time of the last transfer attempt, and whether it succeeded.
    tried: Option<(Instant, bool)>,
    /// The stalled commit index and the start of the stall, while uncommitted entries are waiting.
    stalled: Option<(Option<u64>, Instant)>,
}

impl Caretaker {
    pub(crate) fn new(
        config: &Config,
        raft: Raft,
        gate: Arc<Gate>,
        log: LogStore,
        meter: Arc<Meter>,
    ) -> Self {
        let faults = Faults::told_by(config.faults.as_deref());
        let space = Space::new(&config.dir, config.disk, faults);
        Caretaker {
            config: config.clone(),
            raft,
            gate,
            log,
            meter,
            space: space.watched().then_some(space),
            tried: None,
            stalled: None,
        }
    }

    /// Runs until dropped.
    pub(crate) async fn run(mut self) {
        let mut clock = tokio::time::interval(EVERY);
        clock.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let gate = Arc::clone(&self.gate);
        loop {
            let useless = self.leads() && self.gate.health().level() >= DiskLevel::Full;
            tokio::select! {
                biased;
                _ = clock.tick() => {
                    self.look_at_space().await;
                    self.look_at_pace();
                    self.look_at_commits();
                    self.bound_log().await;
                }
                // This replica may just have been elected as a last resort.
                () = gate.changes() => {}
                () = tokio::time::sleep(SOON), if useless => {}
            }
            if self.gate.health().unfit() {
                self.give_away().await;
            }
        }
    }

    async fn look_at_space(&mut self) {
        let Some(mut space) = self.space.take() else { return };
        let looked = crate::blocking::run(move || {
            let found = space.look();
            (space, found)
        });
        // The check panicked: space is no longer monitored, and a full disk shows up as a write error.
        let Ok((space, found)) = looked.await else { return };
        self.space = Some(space);
        let (free, level) = match found {
            Ok(found) => found,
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
        self.gate.health().note_space(free, level);
    }

    fn look_at_pace(&self) {
        let (limit, seconds) = (self.config.disk.slow_sync, self.config.disk.slow_for.as_secs());
        let slow = !limit.is_zero() && self.log.pace().is_some_and(|pace| pace.slow(limit, seconds));
        let health = self.gate.health();
        if slow != health.slow() {
            health.note_slow(slow);
            match slow {
                true => tracing::warn!(?limit, seconds, "the disk of this replica is slow"),
                false => tracing::info!("the disk of this replica is no longer slow"),
            }
        }
    }

    fn look_at_commits(&mut self) {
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
        self.gate.health().note_stall(stall);
    }

    /// Purges entries that are covered by the snapshot and exceed `keep_bytes`. Openraft itself limits the number of
    /// entries.
    async fn bound_log(&self) {
        let snapshot = self.raft.metrics().borrow_watched().snapshot.map(|id| id.index);
        if let Some(upto) = self.meter.excess(self.config.keep_bytes).filter(|upto| Some(*upto) <= snapshot) {
            // An error means that Raft has stopped, so the log no longer grows.
            drop(self.raft.trigger().purge_log(upto).await);
            self.meter.purged(upto);
        }
    }

    async fn give_away(&mut self) {
        let level = self.gate.health().level();
        let paused = self.tried.is_some_and(|(at, taken)| at.elapsed() < pause_after(level, taken));
        if paused || !self.leads() {
            return;
        }
        let fresh = Duration::from_millis(2 * self.config.timing.election_max_ms);
        if !handover::has_fit_successor(&self.raft, &self.gate, self.config.node_id, fresh) {
            return;
        }
        let given =
            handover::hand_over(&self.raft, &self.gate, self.config.node_id, None, fresh, HAND_OVER_WITHIN)
                .await;
        // Lost leadership or the lack of a candidate does not count as an attempt.
        if matches!(given, Ok(_) | Err(HandOverError::TimedOut { .. })) {
            self.tried = Some((Instant::now(), given.is_ok()));
        }
        let full = level >= DiskLevel::Low;
        match given {
            Ok(to) => tracing::warn!(to, full, "transferred leadership: the disk is slow or nearly full"),
            Err(error) => {
                tracing::warn!(%error, full, "failed to transfer leadership to a healthier replica")
            }
        }
    }

    fn leads(&self) -> bool {
        matches!(&*self.gate.watch().borrow(), Leadership::Leading(_))
    }
}

/// Returns the cooldown after a transfer attempt; `taken` is whether it succeeded. A leader that cannot accept commands
/// has no cooldown, since keeping leadership helps no client.
fn pause_after(level: DiskLevel, taken: bool) -> Duration {
    match level {
        DiskLevel::Full | DiskLevel::Exhausted => Duration::ZERO,
        DiskLevel::Low if taken => PAUSE_FOR_ROOM,
        DiskLevel::Low | DiskLevel::Enough => PAUSE,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cooldown_applies_only_to_a_leader_that_accepts_commands() {
        for taken in [true, false] {
            assert_eq!(pause_after(DiskLevel::Enough, taken), PAUSE, "slow");
            for level in [DiskLevel::Full, DiskLevel::Exhausted] {
                assert_eq!(pause_after(level, taken), Duration::ZERO, "{level:?}");
            }
        }
        assert_eq!(pause_after(DiskLevel::Low, true), PAUSE_FOR_ROOM);
        assert_eq!(pause_after(DiskLevel::Low, false), PAUSE, "the transfer failed");
    }
}
