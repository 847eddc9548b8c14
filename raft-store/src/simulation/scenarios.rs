//! Scripted scenarios for mutants that random faults rarely expose.
//!
//! Each scenario does something specific to the leader, and is checked by the same invariants as every other run.

use tepui_std_ext::sync::lock;

use super::faults::Fault;
use super::machine::{Command, Operation};
use super::world::World;
use super::{Mutant, Settings, Violation};
use crate::env::sim_context;
use crate::types;

/// Milliseconds for which the leader cannot send: long enough for an election, but too short for it to step down by
/// itself.
const MUTE_MS: u64 = 900;
/// A single crash of all replicas rarely loses the same acknowledged entry on a majority.
const CRASH_ROUNDS: usize = 8;

/// A scenario. Its argument is the leader's node ID.
pub(super) type Scenario = fn(&mut World, u64) -> Result<(), String>;

/// Returns the violation that `mutant` causes in its scenario, or `None` if it has no scenario or is not detected.
pub fn staged(mutant: Mutant) -> Option<Violation> {
    list_violations(scenario_for(mutant)?, mutant).next()
}

/// Runs a scenario with one seed after another, and yields the violations.
pub(super) fn list_violations(scenario: Scenario, mutant: Mutant) -> impl Iterator<Item = Violation> {
    // Every fourth seed keeps short logs and therefore uses snapshots.
    (4..=60).step_by(4).filter_map(move |seed| {
        let what = run_scenario(scenario, seed, Some(mutant)).err()?;
        Some(Violation { seed, at_ms: 0, what, faults: Vec::new() })
    })
}

pub(super) fn scenario_for(mutant: Mutant) -> Option<Scenario> {
    match mutant {
        Mutant::TellBeforeSync => Some(crash_all_during_syncs),
        Mutant::RefuseReplaced => Some(mute_leader),
        Mutant::ForgetPlace => Some(restart_leader),
        Mutant::IgnoreTerm => Some(submit_late_command),
        Mutant::SkipPreVote => Some(mislead_one_follower),
        Mutant::ReadAlone | Mutant::ReadFromLease => Some(mislead_all_followers),
        _ => None,
    }
}

/// Runs a scenario on three replicas after one second of normal operation.
pub(super) fn run_scenario(scenario: Scenario, seed: u64, mutant: Option<Mutant>) -> Result<(), String> {
    let _context = sim_context::enter(seed, mutant);
    let mut world = World::new(seed, Settings { replicas: Some(3), ..Settings::default() });
    world.bootstrap()?;
    run_for(&mut world, 1_000)?;
    let leader = world.leading().keys().next().copied().ok_or("there is no leader")?;
    scenario(&mut world, leader)
}

pub(super) fn run_for(world: &mut World, ms: u64) -> Result<(), String> {
    (0..ms).try_for_each(|_| world.step())
}

/// Blocks the leader's outgoing messages. A new leader replaces its pending entries, which it must not report as
/// rejected. The bug shows only if the new leader's first message replaces them; otherwise the old leadership has
/// already ended, and with it the clients' wait.
fn mute_leader(world: &mut World, leader: u64) -> Result<(), String> {
    world.start_fault(Fault::Mute(leader), MUTE_MS);
    run_for(world, MUTE_MS)
}

/// Crashes all replicas while their disks are slow, so that each is likely to lose a write that it has not synced.
fn crash_all_during_syncs(world: &mut World, _leader: u64) -> Result<(), String> {
    for _ in 0..CRASH_ROUNDS {
        for id in 1..=3 {
            world.start_fault(Fault::SlowDisk(id, 30), 200);
        }
        run_for(world, 150)?;

        for id in 1..=3 {
            world.crash(id, 10);
        }
        run_for(world, 1_500)?;
    }
    Ok(())
}

/// Makes the leader look crashed to `followers` for a while.
fn refuse_connections(world: &mut World, leader: u64, followers: &[u64]) -> Result<(), String> {
    world.network.partitions_refuse = true;
    world.network.faults.cut.extend(followers.iter().flat_map(|id| [(*id, leader), (leader, *id)]));
    for id in followers {
        world.network.close_connection(world.now, *id);
    }
    run_for(world, 200)?;
    world.network.faults.cut.clear();
    run_for(world, 300)
}

/// The leader must survive the suspicion of a minority.
fn mislead_one_follower(world: &mut World, leader: u64) -> Result<(), String> {
    let before = world.leading();
    refuse_connections(world, leader, &[leader % 3 + 1])?;
    if world.leading() == before { Ok(()) } else { Err("one follower deposed a healthy leader".to_owned()) }
}

/// A new leader commits commands while the lease of the old one, which is alive, has not expired.
fn mislead_all_followers(world: &mut World, leader: u64) -> Result<(), String> {
    // Otherwise every client would soon wait for a write on the old leader.
    world.clients.read_only_replica = Some(leader);
    run_for(world, 100)?;
    refuse_connections(world, leader, &[leader % 3 + 1, (leader + 1) % 3 + 1])
}

fn restart_leader(world: &mut World, leader: u64) -> Result<(), String> {
    world.crash(leader, 10);
    run_for(world, 100)
}

/// Submits a command of the previous term, as if it had been queued in openraft while leadership was lost and regained.
fn submit_late_command(world: &mut World, leader: u64) -> Result<(), String> {
    let term = world.leading().get(&leader).ok_or("the replica is not the leader")?.term - 1;
    let operation = Operation::Add { counter: 0, amount: 1 };
    let command = Command { client: u32::MAX, sequence: 1, attempt: u64::MAX, term, operation };
    lock(&world.checker).rejected(command.attempt, None);

    let process = world
        .replicas
        .get(&leader)
        .and_then(|replica| replica.process.as_ref())
        .ok_or("the leader is down")?;
    let raft = process.store.raft();
    process.spawn(
        async move { drop(raft.client_write(types::Command { term, bytes: command.encode() }).await) },
    );
    run_for(world, 200)
}
