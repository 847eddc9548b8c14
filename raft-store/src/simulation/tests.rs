//! Simulation tests: seeds pass, runs are deterministic, and injected bugs are detected.

use std::collections::{BTreeMap, BTreeSet};

use openraft::EntryPayload;
use openraft::async_runtime::watch::WatchReceiver;
use tepui_testkit::{require_ci_tier, scale};

use super::faults::Fault;
use super::world::World;
use super::{Mutant, Settings, run, scenarios};
use crate::types::Membership;

/// Returns the seeds to run: one with `TEPUI_RAFT_SEED=17`, many with `TEPUI_RAFT_SEEDS=100`.
fn seeds() -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("TEPUI_RAFT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 1..number("TEPUI_RAFT_SEEDS").unwrap_or(scale(2, 8)) + 1,
    }
}

/// Shorter than the default run, because a simulated second takes a third of a second in an unoptimized build.
fn short_settings() -> Settings {
    Settings { fault_ms: scale(2_000, 5_000), ..Settings::default() }
}

#[test]
fn seeds_pass() {
    for seed in seeds() {
        if let Err(violation) = run(seed, &short_settings()) {
            panic!("{violation}");
        }
    }
}

/// Steps until `is_reached`, for at most ten simulated seconds.
pub(super) fn wait_until(
    world: &mut World,
    what: &str,
    is_reached: impl Fn(&World) -> bool,
) -> Result<(), String> {
    for _ in 0..10_000 {
        if is_reached(world) {
            return Ok(());
        }
        world.step()?;
    }
    Err(format!("timed out waiting for {what}"))
}

/// A partitioned leader adds replica 4, and the next leader adds replica 5.
fn add_replicas_under_two_leaders(world: &mut World, leader: u64) -> Result<(), String> {
    for follower in (1..=3).filter(|id| *id != leader) {
        world.start_fault(Fault::Part(leader, follower), 0);
    }
    world.add_member();
    wait_until(world, "replica 4 to receive its addition", |world| {
        let process = world.replicas[&4].process.as_ref();
        process.is_some_and(|process| {
            let metrics = process.store.raft().metrics();
            let latest = metrics.borrow_watched().membership_config.clone();
            latest.membership().get_node(&4).is_some()
        })
    })?;

    wait_until(world, "the next leader", |world| {
        world.leading().keys().next().is_some_and(|id| *id != leader)
    })?;
    world.add_member();
    wait_until(world, "the addition of replica 5", |world| world.ever_members.contains(&5))?;

    world.network.faults.cut.clear();
    wait_until(world, "replica 4 to stop", |world| world.replicas[&4].start_error.is_some())?;
    let error = world.replicas[&4].start_error.clone().unwrap_or_default();
    assert!(error.contains("replica 4 was removed from its cluster"), "{error}");
    assert_eq!(world.ever_members, BTreeSet::from([1, 2, 3, 5]));

    wait_until(world, "a healthy cluster", World::is_healthy)
}

#[test]
fn a_replica_whose_addition_was_never_committed_may_be_expelled() {
    assert_eq!(scenarios::run_scenario(add_replicas_under_two_leaders, 1, None), Ok(()));
}

/// Leaves the log as a leader of 0.2.0 does that dies while it promotes a learner, and waits for the reconciler.
fn leave_joint_consensus(world: &mut World, leader: u64) -> Result<(), String> {
    let process = world.replicas[&leader].process.as_ref().ok_or("the leader is down")?;
    let raft = process.store.raft();
    let metrics = raft.metrics();
    let before = metrics.borrow_watched().membership_config.clone();

    let voters = BTreeSet::from([1, 2, 3]);
    let former_voters = BTreeSet::from([leader, leader % 3 + 1]);
    let nodes = before.membership().nodes().map(|(id, record)| (*id, record.clone()));
    let joint =
        Membership::new(vec![former_voters, voters.clone()], nodes.collect::<BTreeMap<_, _>>()).unwrap();
    process.spawn(async move {
        raft.append_membership(joint, EntryPayload::Blank, []).await.unwrap();
    });

    let mut seen = vec![before.membership().get_joint_config().clone()];
    for _ in 0..2_000 {
        world.step()?;
        seen.push(metrics.borrow_watched().membership_config.membership().get_joint_config().clone());
        seen.dedup();
    }

    let set_counts: Vec<usize> = seen.iter().map(Vec::len).collect();
    assert_eq!(set_counts, [1, 2, 1], "{seen:?}");
    assert_eq!(seen[2], [voters]);
    Ok(())
}

#[test]
fn joint_consensus_that_an_earlier_release_began_is_completed() {
    assert_eq!(scenarios::run_scenario(leave_joint_consensus, 4, None), Ok(()));
}

#[test]
fn the_same_seed_produces_the_same_run() {
    for seed in seeds().take(1) {
        let first = run(seed, &short_settings()).unwrap();
        assert_eq!(first, run(seed, &short_settings()).unwrap());
        assert_ne!(first.trace, run(seed + 100, &short_settings()).unwrap().trace);
    }
}

/// Asserts that the scenario passes without the mutant, and that with it some seed reports a violation containing
/// `expected`.
fn assert_detected(mutant: Mutant, expected: &str) {
    if !require_ci_tier() {
        return;
    }

    let scenario = scenarios::scenario_for(mutant).unwrap();
    assert_eq!(scenarios::run_scenario(scenario, 4, None), Ok(()));

    // One bug can break several invariants, and the seed decides which comes first.
    let mut others = Vec::new();
    for violation in scenarios::list_violations(scenario, mutant) {
        if violation.what.contains(expected) {
            return;
        }
        others.push(violation.what);
    }
    panic!("no violation contains {expected:?}: {others:?}");
}

#[test]
fn an_acknowledgement_before_the_sync_is_detected() {
    assert_detected(Mutant::TellBeforeSync, "but not entry");
}

#[test]
fn a_replaced_command_reported_as_rejected_is_detected() {
    assert_detected(Mutant::RefuseReplaced, "but was in the log of");
}

#[test]
fn a_snapshot_that_is_installed_twice_is_detected() {
    assert_detected(Mutant::ForgetPlace, "installed the snapshot through");
}

#[test]
fn a_command_that_takes_effect_in_another_term_is_detected() {
    assert_detected(Mutant::IgnoreTerm, "which was rejected");
}

#[test]
fn an_early_election_without_a_pre_vote_is_detected() {
    assert_detected(Mutant::SkipPreVote, "deposed a healthy leader");
}

#[test]
fn a_read_without_a_quorum_is_detected() {
    assert_detected(Mutant::ReadAlone, "a read saw entry");
}

#[test]
fn a_read_that_relies_on_the_lease_is_detected() {
    assert_detected(Mutant::ReadFromLease, "a read saw entry");
}
