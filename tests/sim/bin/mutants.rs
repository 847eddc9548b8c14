//! `mutants`: puts known bugs back, one at a time, and tells which the suite notices; fails if one survives.

use std::process::ExitCode;

use clap::Parser;
use tepui_sim::mutants::{all, hunt};

#[derive(Parser)]
#[command(
    about = "Puts known bugs back, those of the replicated store as well, and sees that each is noticed"
)]
struct Arguments {
    /// Only those whose name contains this.
    #[arg(default_value = "")]
    name: String,
    /// Name them and end.
    #[arg(long)]
    list: bool,
}

#[expect(clippy::print_stdout, reason = "a command that prints a table")]
fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // A law that is broken panics in a core; it is told in the table.
    std::panic::set_hook(Box::new(|_panic| {}));
    let (mut caught, mut survivors) = (0, 0);
    for mutant in all().filter(|mutant| mutant.name.contains(&arguments.name)) {
        if arguments.list {
            println!("{:36} {}", mutant.name, mutant.breaks);
            continue;
        }
        let verdict = hunt(mutant);
        let Some((seed, law)) = verdict.caught else {
            println!("{:36} SURVIVES {} seeds: {}", mutant.name, verdict.seeds, mutant.breaks);
            survivors += 1;
            continue;
        };
        let law: String = law.lines().next().unwrap_or_default().chars().take(140).collect();
        println!("{:36} seed {seed:>3} ({:.1} s): {law}", mutant.name, verdict.seconds);
        caught += 1;
    }
    if arguments.list {
        return ExitCode::SUCCESS;
    }
    println!("{caught} of {} mutants were caught", caught + survivors);
    if caught > 0 && survivors == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
