//! Randomized test of the whole core: runs a random sequence of steps (a *walk*) and checks invariants after each.
//!
//! | Invariant | Where |
//! |---|---|
//! | allocated + offered + free = total on every agent, with no overcommit | `accounting`, `invariants::check_amounts` |
//! | no resource is in two outstanding offers, as frameworks see them | `invariants::check_amounts` |
//! | no role is allocated more than its quota limit | `invariants::check_quotas` |
//! | offers come only from eligible agents and go only to eligible frameworks | `invariants::check_offers` |
//! | inverse offers exist only for scheduled machines, at most one per framework and agent | `invariants::check_inverse_offers` |
//! | replaying the log produces the same registry | `invariants::check_replay` |
//! | once all clients have reconnected, masters and agents agree | `convergence` |
//!
//! A walk is determined by its seed. A failing walk is shrunk by removing steps for as long as it still fails, and then
//! printed. For a longer run, set `TEPUI_WALK_SEEDS=500` and `TEPUI_WALK_STEPS=200`, which also checks that the walks
//! covered every tracked situation. To rerun one walk, set `TEPUI_WALK_SEED=17`.

mod accepts;
mod accounting;
mod agents;
mod convergence;
mod frameworks;
mod invariants;
mod operators;
mod rng;
mod step;
mod world;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use rng::Rng;
use step::Step;
use tepui_testkit::scale;
use world::World;

/// Maximum number of runs spent shrinking a failing walk.
const MAX_SHRINK_RUNS: usize = 150;

fn steps(seed: u64, count: u64) -> Vec<Step> {
    let mut rng = Rng::new(seed);
    (0..count).map(|_| Step::random(&mut rng)).collect()
}

/// Coverage counters: how often each situation occurred.
type Coverage = BTreeMap<&'static str, u64>;

/// Runs a walk. Returns its coverage, or the step at which an invariant failed and the panic message.
fn walk(seed: u64, steps: &[Step]) -> Result<Coverage, (usize, String)> {
    let mut taken = 0;
    let walked = catch_unwind(AssertUnwindSafe(|| {
        let mut world = World::new(seed);
        for step in steps {
            taken += 1;
            world.run_step(step);
        }
        world.check_full_replay();
        world.coverage
    }));
    walked.map_err(|panic| {
        let text = panic.downcast_ref::<String>().cloned();
        let text = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
        (taken, text.unwrap_or_default())
    })
}

/// Shrinks a failing walk by removing the steps that the failure does not need.
fn shrink(seed: u64, mut steps: Vec<Step>) -> Vec<Step> {
    let mut trials = 0;
    let mut size = steps.len() / 2;
    while size > 0 {
        let mut index = 0;
        while index < steps.len() && trials < MAX_SHRINK_RUNS {
            let mut fewer = steps.clone();
            fewer.drain(index..(index + size).min(fewer.len()));
            trials += 1;
            match walk(seed, &fewer) {
                Err((taken, _)) => {
                    fewer.truncate(taken);
                    steps = fewer;
                }
                Ok(_) => index += size,
            }
        }
        size /= 2;
    }
    steps
}

#[expect(clippy::disallowed_methods, reason = "environment variables configure the walks")]
fn env_number(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}: '{text}' is not a number")))
}

#[test]
fn invariants_hold_in_random_walks() {
    let count = env_number("TEPUI_WALK_STEPS").unwrap_or(150);
    let seeds = match env_number("TEPUI_WALK_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..env_number("TEPUI_WALK_SEEDS").unwrap_or(scale(2, 5)),
    };
    let is_long_run = seeds.end - seeds.start >= 30 && count >= 200;
    let mut coverage = Coverage::new();
    for seed in seeds {
        let mut all = steps(seed, count);
        let (taken, message) = match walk(seed, &all) {
            Ok(more) => {
                more.into_iter()
                    .for_each(|(situation, times)| *coverage.entry(situation).or_default() += times);
                continue;
            }
            Err(broken) => broken,
        };
        all.truncate(taken);
        let short = shrink(seed, all);
        let again = walk(seed, &short).err().map_or_else(String::new, |(_, message)| message);
        panic!(
            "TEPUI_WALK_SEED={seed}: {message}\nfailed at step {taken}; shrunk to: {short:#?}\nwhich fails with: {again}"
        );
    }
    // A short run need not cover every situation.
    if is_long_run {
        let uncovered: Vec<_> = coverage.iter().filter(|(_, times)| **times == 0).collect();
        assert!(uncovered.is_empty(), "no walk covered {uncovered:?}; coverage: {coverage:#?}");
    }
}
