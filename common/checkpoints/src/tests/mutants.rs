//! Runs the simulation: without a mutant it must pass, and with each mutant it must fail.

use std::ops::Range;

use super::simulation;

const MAX_MUTANT_SEEDS: u64 = 1000;
const MUTANTS: &[&str] = &[
    "absent_across_memberships",
    "absent_on_a_majority",
    "acknowledge_a_minority",
    "collect_above_the_floor",
    "collect_kept_files",
    "collect_under_an_unknown_format",
    "collect_while_paused",
    "count_an_old_membership",
    "count_learners",
    "floor_falls",
    "ignore_the_store_id",
    "keep_revives_garbage",
    "purge_every_directory",
    "read_error_deletes",
    "read_error_is_corruption",
    "read_without_verifying",
    "recover_deletes_complete_writes",
    "recover_without_directory_sync",
    "recover_without_file_sync",
    "repair_skips_corrupt_copies",
    "skip_directory_sync",
    "skip_file_sync",
    "skip_parent_sync",
    "trust_a_lagging_registry",
    "trust_an_existing_copy",
    "write_without_verifying",
];

fn select_seeds() -> Range<u64> {
    let read = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    match read("TEPUI_CHECKPOINT_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..read("TEPUI_CHECKPOINT_SEEDS").unwrap_or(50),
    }
}

#[test]
fn acknowledged_files_survive_seeded_faults() {
    let seeds = select_seeds();
    let mut acknowledged = 0;
    for seed in seeds.clone() {
        acknowledged += simulation::run(seed)
            .unwrap_or_else(|violation| panic!("TEPUI_CHECKPOINT_SEED={seed}: {violation}"));
    }

    println!("{acknowledged} acknowledged writes");
    assert!(acknowledged >= 5 * seeds.count(), "the faults let too few writes through");
}

#[test]
fn the_simulation_detects_every_mutant() {
    let mut survivors = Vec::new();
    for &mutant in MUTANTS {
        tepui_mutants::enable(Some(mutant));
        let detection = (0..MAX_MUTANT_SEEDS).find_map(|seed| Some((seed, simulation::run(seed).err()?)));
        tepui_mutants::enable(None);

        match detection {
            Some((seed, violation)) => {
                println!("{mutant}: seed {seed}: {violation}");
                assert_eq!(simulation::run(seed).err(), None, "seed {seed} fails without a mutant");
            }
            None => survivors.push(mutant),
        }
    }
    assert!(survivors.is_empty(), "{survivors:?}");
}
