//! Failover tests: who leads after a failed transfer, and how long writes are unavailable after the leader dies, also
//! while one follower has a nearly full disk and should not lead.
//!
//! They run in virtual time, so the results depend only on the timers.

use std::time::Duration;

use tepui_testkit::{require_ci_tier, scale};

use super::Settings;
use super::replica::DISK_LIMITS;
use super::world::World;
use crate::env::sim_context;

/// Milliseconds within which the cluster must be healthy under another leader. A replica with a nearly full disk may
/// keep leadership for ten seconds.
const RECOVERY_TIMEOUT_MS: u64 = 15_000;
/// Downtime of a killed leader, in milliseconds.
const DOWNTIME_MS: u64 = 1_000;

/// Kills the leader `count` times. Returns the milliseconds until the next acknowledged command, for each kill.
fn kill_leaders(seed: u64, count: usize, low_space_id: u64, free_bytes: u64) -> Result<Vec<u64>, String> {
    let _context = sim_context::enter(seed, None);
    let mut world = World::new(seed, Settings { replicas: Some(3), ..Settings::default() });
    world.bootstrap()?;
    world.set_free_bytes(low_space_id, Some(free_bytes));

    let mut times = Vec::new();
    while times.len() < count {
        let since = world.now;
        let leader = loop {
            world.step()?;
            let leader =
                world.leading().keys().next().copied().filter(|id| *id != low_space_id && world.is_healthy());
            if let Some(leader) = leader {
                break leader;
            }
            if world.now > since + RECOVERY_TIMEOUT_MS {
                return Err(format!(
                    "{}: no healthy cluster with a leader other than {low_space_id} after {RECOVERY_TIMEOUT_MS} ms",
                    world.now
                ));
            }
        };

        // Kill at a random point relative to the messages in flight.
        for _ in 0..world.rng.between(0, 50) {
            world.step()?;
        }

        let killed = world.now;
        world.crash(leader, DOWNTIME_MS);
        while world.last_ack_at <= killed {
            world.step()?;
        }
        times.push(world.now - killed);
    }
    Ok(times)
}

#[test]
fn a_nearly_full_disk_makes_no_failover_longer_than_its_timers() {
    if !require_ci_tier() {
        return;
    }

    // A replica that still accepts commands may keep leadership for ten seconds, which makes this case slow.
    for (free_bytes, seeds, count) in
        [(DISK_LIMITS.full_bytes - 1, 1..=scale(1, 2), scale(3, 10)), (DISK_LIMITS.low_bytes - 1, 3..=3, 4)]
    {
        let mut all = Vec::new();
        for seed in seeds {
            all.extend(kill_leaders(seed, count, 3, free_bytes).unwrap());
        }
        all.sort_unstable();
        // Two maximum election timeouts until all healthy replicas have campaigned, four until the unfit one does, then
        // a leadership transfer.
        assert!(all.iter().all(|ms| *ms < 1_000), "{free_bytes} bytes free: {all:?}");
        assert!(all[all.len() / 2] <= 400, "{free_bytes} bytes free: {all:?}");
    }
}

#[test]
fn a_crashed_leader_is_replaced_before_a_heartbeat_is_overdue() {
    // There is no replica 0, so all disks are healthy.
    let mut times = kill_leaders(1, scale(3, 9), 0, 0).unwrap();
    times.sort_unstable();
    let median = Duration::from_millis(times[times.len() / 2]);
    assert!(median < crate::Timing::LAN.overdue_after(), "{times:?}");
}

#[test]
fn after_a_failed_transfer_the_others_campaign_first() {
    for (seed, timeout_ms) in [(1, 10), (2, 10), (3, 500), (5, 5_000)] {
        let _context = sim_context::enter(seed, None);
        let mut world = World::new(seed, Settings { replicas: Some(3), ..Settings::default() });
        world.bootstrap().unwrap();
        (0..1_000).try_for_each(|_| world.step()).unwrap();

        // The successor has responded a moment ago, so the transfer begins.
        let (leader, lead) = world.leading().pop_first().unwrap();
        let successor = leader % 3 + 1;
        world.crash(successor, RECOVERY_TIMEOUT_MS);
        let process = world.replicas[&leader].process.as_ref().unwrap();
        let store = process.store.clone();
        process.spawn(async move {
            drop(store.hand_over_to(successor, Duration::from_millis(timeout_ms)).await);
        });

        let elected = (0..RECOVERY_TIMEOUT_MS).find_map(|_| {
            world.step().unwrap();
            world.leading().into_values().find(|next| next.term > lead.term)
        });
        assert_eq!(elected.map(|next| next.node_id), Some(successor % 3 + 1), "seed {seed}");
    }
}
