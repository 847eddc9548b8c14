//! The `mutants` command: enables known bugs one at a time and reports which of them the simulations detect. Fails if
//! one survives.

use std::process::ExitCode;

use clap::Parser;
use tepui_cluster_model::mutants::{all, run_mutant};

#[derive(Parser)]
#[command(about = "Enables known bugs in the cores and the Raft store, and checks that each one is detected")]
struct Arguments {
    /// Run only the mutants whose name contains this text.
    #[arg(default_value = "")]
    name: String,
    /// List the mutants and exit.
    #[arg(long)]
    list: bool,
}

#[expect(clippy::print_stdout, reason = "a command that prints a table")]
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // A violated invariant panics in a core. The table reports it, so silence the panic output.
    std::panic::set_hook(Box::new(|_panic| {}));
    let (mut caught, mut survivors) = (0, 0);
    for mutant in all().filter(|mutant| mutant.name.contains(&arguments.name)) {
        if arguments.list {
            println!("{:36} {}", mutant.name, mutant.description);
            continue;
        }
        let verdict = run_mutant(mutant);
        let Some((seed, invariant)) = verdict.caught else {
            println!("{:36} SURVIVES {} seeds: {}", mutant.name, verdict.seeds, mutant.description);
            survivors += 1;
            continue;
        };
        let invariant: String = invariant.lines().next().unwrap_or_default().chars().take(140).collect();
        println!("{:36} seed {seed:>3} ({:.1} s): {invariant}", mutant.name, verdict.seconds);
        caught += 1;
    }
    if arguments.list {
        return ExitCode::SUCCESS;
    }
    println!("{caught} of {} mutants were caught", caught + survivors);
    if caught > 0 && survivors == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
