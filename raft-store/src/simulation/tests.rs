//! Simulation tests: seeds pass, runs are deterministic, and injected bugs are detected.

use super::{Mutant, Settings, run, scenarios};

/// Returns the seeds to run: one with `TEPUI_RAFT_SEED=17`, many with `TEPUI_RAFT_SEEDS=100`.
fn seeds() -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("TEPUI_RAFT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 1..number("TEPUI_RAFT_SEEDS").unwrap_or(8) + 1,
    }
}

/// Shorter than the default run, because a simulated second takes a third of a second in an unoptimized build.
fn short_settings() -> Settings {
    Settings { fault_ms: 5_000, ..Settings::default() }
}

#[test]
fn seeds_pass() {
    for seed in seeds() {
        if let Err(violation) = run(seed, &short_settings()) {
            panic!("{violation}");
        }
    }
}

/// With this seed a partitioned leader adds one replica, and the next leader adds another.
#[test]
fn a_replica_whose_addition_was_never_committed_may_be_expelled() {
    run(8, &Settings::default()).unwrap();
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
fn a_read_that_relies_on_the_lease_is_detected() {
    assert_detected(Mutant::ReadFromLease, "a read saw entry");
}
