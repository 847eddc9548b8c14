//! Failover time test: how long writes are unavailable after the leader dies, while one follower has a nearly full disk
//! and should not lead.
//!
//! It runs in virtual time, so the results depend only on the timers.

use super::replica::LIMITS;
use super::world::World;
use super::{Settings, context};

/// Milliseconds within which the cluster must be healthy under another leader. A replica with a nearly full disk may
/// keep leadership for ten seconds.
const WELL_WITHIN_MS: u64 = 15_000;
/// Downtime of a killed leader, in milliseconds.
const AWAY_MS: u64 = 1_000;

/// Kills the leader `count` times. Returns the milliseconds until the next acknowledged command, for each kill.
fn kill_leaders(seed: u64, count: usize, poor: u64, room: u64) -> Result<Vec<u64>, String> {
    let _context = context::enter(seed, None);
    let mut world = World::new(seed, Settings { replicas: Some(3), ..Settings::default() });
    world.found()?;
    world.room(poor, Some(room));
    let mut times = Vec::new();
    while times.len() < count {
        let since = world.now;
        let leader = loop {
            world.step()?;
            let leader = world.leading().keys().next().copied().filter(|id| *id != poor && world.is_well());
            if let Some(leader) = leader {
                break leader;
            }
            if world.now > since + WELL_WITHIN_MS {
                return Err(format!(
                    "{}: no healthy cluster with a leader other than {poor} after {WELL_WITHIN_MS} ms",
                    world.now
                ));
            }
        };
        // Kill at a random point relative to the messages in flight.
        for _ in 0..world.dice.between(0, 50) {
            world.step()?;
        }
        let killed = world.now;
        world.crash(leader, AWAY_MS);
        while world.last_decision <= killed {
            world.step()?;
        }
        times.push(world.now - killed);
    }
    Ok(times)
}

#[test]
fn a_nearly_full_disk_makes_no_failover_longer_than_its_timers() {
    // A replica that still accepts commands may keep leadership for ten seconds, which makes this case slow.
    for (room, seeds, count) in [(LIMITS.full_bytes - 1, 1..=2, 10), (LIMITS.low_bytes - 1, 3..=3, 4)] {
        let mut all = Vec::new();
        for seed in seeds {
            all.extend(kill_leaders(seed, count, 3, room).unwrap());
        }
        all.sort_unstable();
        // Two maximum election timeouts until all healthy replicas have campaigned, four until the unfit one does, then
        // a leadership transfer.
        assert!(all.iter().all(|ms| *ms < 1_000), "{room} bytes free: {all:?}");
        assert!(all[all.len() / 2] <= 400, "{room} bytes free: {all:?}");
    }
}
