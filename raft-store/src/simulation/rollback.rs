//! Scenarios in which a replica returns with an older copy of its disk.
//!
//! All other runs check the opposite: a replica that is fenced without such a cause is a violation.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use tepui_std_ext::sync::lock;
use tepui_testkit::scale;

use super::disk::SimDisk;
use super::faults::Fault;
use super::replica::{LogRetention, Replica, peer};
use super::scenarios::{Scenario, run_for, run_scenario};
use super::tests::wait_until;
use super::world::World;
use crate::membership::node_identity::NodeIdentity;
use crate::{FenceReason, RaftStore};

/// Longer than any scenario.
const DOWN_MS: u64 = 1_000_000;
const CHANGE_TIMEOUT: Duration = Duration::from_secs(3);

struct DiskImage {
    id: u64,
    log: SimDisk,
    snapshots: Vec<(PathBuf, Vec<u8>)>,
}

impl DiskImage {
    fn take(world: &World, id: u64) -> Self {
        let replica = &world.replicas[&id];
        let paths = fs::read_dir(replica.dir.join("snapshots")).unwrap().map(|entry| entry.unwrap().path());
        let snapshots = paths.map(|path| (path.clone(), fs::read(path).unwrap())).collect();
        Self { id, log: replica.disk.copy(), snapshots }
    }

    fn boot(self, world: &mut World) -> Result<(), String> {
        world.crash(self.id, DOWN_MS);
        let replica = world.replicas.get_mut(&self.id).unwrap();
        replica.disk = self.log;

        fs::remove_dir_all(replica.dir.join("snapshots")).unwrap();
        fs::create_dir(replica.dir.join("snapshots")).unwrap();
        for (path, bytes) in self.snapshots {
            fs::write(path, bytes).unwrap();
        }
        world.start(self.id)
    }
}

fn run_seeds(scenario: Scenario) {
    for seed in 1..=scale(1, 6) {
        assert_eq!(run_scenario(scenario, seed, None), Ok(()), "seed {seed}");
    }
}

fn list_followers(leader: u64) -> [u64; 2] {
    [leader % 3 + 1, (leader + 1) % 3 + 1]
}

fn get_store(world: &World, id: u64) -> RaftStore {
    world.replicas[&id].process.as_ref().unwrap().store.clone()
}

fn commit_commands(world: &mut World) -> Result<(), String> {
    let target = world.report.acknowledged + 20;
    wait_until(world, "acknowledged commands", |world| world.report.acknowledged >= target)
}

fn await_fence(world: &mut World, id: u64, reason: FenceReason) -> Result<(), String> {
    world.replicas.get_mut(&id).unwrap().expected_fence = Some(reason);
    wait_until(world, "the fence", |world| world.replicas[&id].start_error.is_some())
}

/// Asks `leader` to replace `former` with replica 4.
fn request_replacement(world: &mut World, leader: u64, former: u64) -> Result<(), String> {
    let dir = world.dir.0.join("4");
    let incarnation = NodeIdentity::read_or_create(&dir).unwrap().incarnation;
    world.replicas.insert(4, Replica::new(4, dir, 4, LogRetention::for_seed(world.report.seed)));
    world.start(4)?;

    let changer = get_store(world, leader).changer();
    world.replicas[&leader].process.as_ref().unwrap().spawn(async move {
        while changer.replace(peer(former), incarnation, CHANGE_TIMEOUT).await.is_err() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        // A simulated replica's address follows from its node ID.
        changer.relocate(4, peer(4), CHANGE_TIMEOUT).await.unwrap();
        changer.promote(4, CHANGE_TIMEOUT).await.unwrap();
    });
    Ok(())
}

fn roll_back_and_replace(world: &mut World, victim: u64) -> Result<(), String> {
    let image = DiskImage::take(world, victim);
    commit_commands(world)?;
    image.boot(world)?;
    await_fence(world, victim, FenceReason::RolledBack)?;

    commit_commands(world)?;
    let leader = *world.leading().keys().next().unwrap();
    request_replacement(world, leader, victim)?;
    wait_until(world, "the new voter", |world| world.voters.contains(&4) && world.is_healthy())?;

    assert!(!get_store(world, leader).members().borrow().list.contains_key(&victim));
    assert!(world.start(victim).unwrap_err().contains("went back in time"));
    Ok(())
}

#[test]
fn a_rolled_back_follower_is_fenced_and_replaced() {
    run_seeds(|world, leader| roll_back_and_replace(world, list_followers(leader)[0]));
}

#[test]
fn a_rolled_back_leader_is_fenced_and_replaced() {
    run_seeds(roll_back_and_replace);
}

#[test]
fn a_stale_replica_remembers_the_serials_across_its_restart() {
    run_seeds(|world, leader| {
        let [victim, stale] = list_followers(leader);
        let image = DiskImage::take(world, victim);
        run_for(world, 200)?;
        world.crash(stale, DOWN_MS);
        commit_commands(world)?;

        world.crash(leader, DOWN_MS);
        image.boot(world)?;
        world.start(stale)?;
        await_fence(world, victim, FenceReason::RolledBack)?;

        world.start(leader)?;
        commit_commands(world)
    });
}

/// Leaves both followers without the latest commands, and the leader, which is cut off, as the only witness.
fn start_outdated_majority(world: &mut World, leader: u64) -> Result<(), String> {
    let [victim, stale] = list_followers(leader);
    world.crash(stale, DOWN_MS);
    let image = DiskImage::take(world, victim);
    commit_commands(world)?;

    world.crash(victim, DOWN_MS);
    world.start_fault(Fault::Isolate(leader), 0);
    // Messages that are still in flight would be proof too.
    run_for(world, 50)?;
    image.boot(world)?;
    world.start(stale)
}

#[test]
fn an_outdated_majority_waits_for_a_witness_that_starts_a_little_later() {
    run_seeds(|world, leader| {
        start_outdated_majority(world, leader)?;
        world.crash(leader, 1_000);
        world.network.faults.cut.clear();

        await_fence(world, list_followers(leader)[0], FenceReason::RolledBack)?;
        commit_commands(world)
    });
}

#[test]
fn a_member_is_not_replaced_without_a_majority_of_the_others() {
    run_seeds(|world, leader| {
        let [victim, other] = list_followers(leader);
        world.crash(victim, DOWN_MS);
        run_for(world, 400)?;

        // The leader still counts it as reachable.
        world.crash(other, DOWN_MS);
        request_replacement(world, leader, victim)?;
        run_for(world, 4_000)?;

        assert!(!world.ever_members.contains(&4));
        Ok(())
    });
}

/// Steps through a fork, which the invariant checker rightly reports.
fn run_forked(world: &mut World, is_reached: impl Fn(&World) -> bool) -> Result<(), String> {
    for _ in 0..10_000 {
        if let Err(error) = world.step()
            && lock(&world.checker).violation.take().as_ref() != Some(&error)
        {
            return Err(error);
        }
        if is_reached(world) {
            return Ok(());
        }
    }
    Err("timed out in a fork".to_owned())
}

fn return_after_fork(world: &mut World, witness: u64, restarts: bool) -> Result<(), String> {
    for replica in world.replicas.values_mut() {
        replica.retention = LogRetention::WHOLE_LOG;
    }

    start_outdated_majority(world, witness)?;
    if restarts {
        world.crash(witness, DOWN_MS);
    }
    let target = world.report.acknowledged + world.rng.between(1, 50);
    run_forked(world, |world| world.report.acknowledged >= target)?;
    expect_reported_fork(world, witness, restarts)
}

/// The other replicas purge the entries that contradict the witness, and restart, before it returns.
fn return_after_purged_fork(world: &mut World, witness: u64, restarts: bool) -> Result<(), String> {
    for id in list_followers(witness) {
        world.replicas.get_mut(&id).unwrap().retention = LogRetention::MINIMAL;
    }

    start_outdated_majority(world, witness)?;
    if restarts {
        world.crash(witness, DOWN_MS);
    }

    let (purged, mut entries) = world.replicas[&witness].disk.entries();
    let end = entries.pop_last().map(|(index, _)| index).or(purged).unwrap() + 50;
    run_forked(world, |world| {
        list_followers(witness).iter().all(|id| world.replicas[id].disk.entries().0 > Some(end))
    })?;

    for id in list_followers(witness) {
        world.crash(id, DOWN_MS);
        world.start(id)?;
    }
    let target = world.report.acknowledged + 20;
    run_forked(world, |world| world.report.acknowledged >= target)?;
    expect_reported_fork(world, witness, restarts)
}

fn expect_reported_fork(world: &mut World, witness: u64, restarts: bool) -> Result<(), String> {
    let last_entry = world.replicas[&witness].disk.entries().1.pop_last();
    world.replicas.get_mut(&witness).unwrap().expected_fence = Some(FenceReason::Diverged);
    world.network.faults.cut.clear();
    if restarts {
        world.start(witness)?;
    }

    run_forked(world, |world| {
        let is_reported =
            world.leading().keys().any(|id| get_store(world, *id).diverged_members() == [witness]);
        is_reported && world.replicas[&witness].start_error.is_some()
    })?;
    assert_eq!(world.replicas[&witness].disk.entries().1.pop_last(), last_entry);

    let leader = *world.leading().keys().next().unwrap();
    world.crash(leader, DOWN_MS);
    world.start(leader)?;
    assert_eq!(get_store(world, leader).diverged_members(), [witness]);
    Ok(())
}

#[test]
fn the_holder_of_lost_entries_keeps_them_when_it_restarts() {
    run_seeds(|world, leader| return_after_fork(world, leader, true));
}

#[test]
fn the_holder_of_lost_entries_keeps_them_when_a_partition_ends() {
    run_seeds(|world, leader| return_after_fork(world, leader, false));
}

#[test]
fn a_snapshot_does_not_replace_lost_entries_when_their_holder_restarts() {
    run_seeds(|world, leader| return_after_purged_fork(world, leader, true));
}

#[test]
fn a_snapshot_does_not_replace_lost_entries_when_a_partition_ends() {
    run_seeds(|world, leader| return_after_purged_fork(world, leader, false));
}
