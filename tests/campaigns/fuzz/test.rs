//! Runs every fuzz target briefly, with a fixed seed, as part of `cargo test`. For long runs, use the `fuzz` command;
//! see `docs/internals/testing.md`.

mod heap_meter;

use tepui_testkit::scale;
use tepui_tests::fuzz;

fn run_shard(shard: usize, shards: usize) {
    heap_meter::install();
    let worker = std::thread::Builder::new().stack_size(2 << 20).spawn(move || {
        for (index, target) in fuzz::targets().iter_mut().enumerate() {
            let inputs = scale(1_000, 20_000) / target.relative_cost();
            if index % shards == shard
                && let Err(failure) = fuzz::run(target.as_mut(), 1, inputs, None)
            {
                panic!("{failure}");
            }
        }
    });
    assert!(worker.expect("spawn the fuzzing thread").join().is_ok(), "a fuzz target failed; see above");
}

// Split into two tests to use both CPUs of a small machine.
#[test]
fn even_numbered_fuzz_targets_pass() {
    run_shard(0, 2);
}

#[test]
fn odd_numbered_fuzz_targets_pass() {
    run_shard(1, 2);
}
