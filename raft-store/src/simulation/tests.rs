//! The simulation itself: seeds pass, equal seeds are equal runs, and bugs that are brought back are noticed.

use super::{Mutant, Settings, run, scenes, staged};

/// One seed with `TEPUI_RAFT_SEED=17`, many with `TEPUI_RAFT_SEEDS=100`.
fn seeds() -> std::ops::Range<u64> {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    match number("TEPUI_RAFT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 1..number("TEPUI_RAFT_SEEDS").unwrap_or(8) + 1,
    }
}

/// Shorter than by command: without optimisation a second takes a third of a second.
fn short() -> Settings {
    Settings { fault_ms: 5_000, ..Settings::default() }
}

#[test]
fn seeds_pass() {
    for seed in seeds() {
        if let Err(violation) = run(seed, &short()) {
            panic!("{violation}");
        }
    }
}

/// In this seed a leader that is cut off adds a replica, and the next leader another one.
#[test]
fn a_replica_whose_addition_was_never_committed_may_be_told_to_end() {
    run(8, &Settings::default()).unwrap();
}

#[test]
fn the_same_seed_is_the_same_run() {
    for seed in seeds().take(1) {
        let first = run(seed, &short()).unwrap();
        assert_eq!(first, run(seed, &short()).unwrap());
        assert_ne!(first.trace, run(seed + 100, &short()).unwrap().trace);
    }
}

/// All of them by command: `mutants`. First comes the seed that noticed this one last; the others are for when the code changes.
#[test]
fn a_bug_that_is_brought_back_is_noticed() {
    let settings = Settings { mutant: Some(Mutant::TellBeforeSync), ..Settings::default() };
    assert!((18..=18).chain(1..=60).any(|seed| run(seed, &settings).is_err()));
    assert!(Mutant::ALL.iter().any(|(mutant, _)| *mutant == Mutant::TellBeforeSync));
}

/// Without the bug the scene ends well; with it, some seed breaks this law.
fn assert_noticed(mutant: Mutant, law: &str) {
    assert_eq!(scenes::play(scenes::of(mutant).unwrap(), 4, None), Ok(()));
    let what = staged(mutant).unwrap().what;
    assert!(what.contains(law), "{what}");
}

#[test]
fn a_replaced_command_that_counts_as_refused_is_noticed() {
    assert_noticed(Mutant::RefuseReplaced, "but was in the log of");
}

#[test]
fn a_snapshot_that_is_installed_twice_is_noticed() {
    assert_noticed(Mutant::ForgetPlace, "installed the snapshot through");
}

#[test]
fn a_command_that_takes_effect_in_another_term_is_noticed() {
    assert_noticed(Mutant::IgnoreTerm, "which was refused");
}
