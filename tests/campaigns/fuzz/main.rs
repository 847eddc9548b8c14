//! The `fuzz` command: runs the fuzz targets and prints one line per target. On a failure it prints the commands that
//! reproduce it.

mod heap_meter;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Parser;
use tepui_tests::fuzz::{self, FuzzTarget};

/// Stack size of the fuzzing thread. It matches a server's worker threads, so that recursion too deep for them
/// overflows here too.
const STACK_BYTES: usize = 2 << 20;

#[derive(Parser)]
#[command(about = "Fuzzes the decoders with generated and corrupt input")]
struct Arguments {
    /// Target to run, or `all`. `list` prints the available targets.
    #[arg(long, default_value = "all")]
    target: String,
    /// Number of inputs per target. Slow targets, which read files, get proportionally fewer.
    #[arg(long, default_value_t = 1_000_000)]
    inputs: u64,
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Run only this input, given in hexadecimal.
    #[arg(long, value_name = "HEX")]
    input: Option<String>,
    /// Write each input to this file before running it, to capture an input that crashes the process.
    #[arg(long)]
    trace: Option<PathBuf>,
}

fn main() -> ExitCode {
    heap_meter::install();
    let arguments = Arguments::parse();
    let worker = std::thread::Builder::new().name("fuzz".to_owned()).stack_size(STACK_BYTES);
    match worker.spawn(move || run_targets(&arguments)).map(std::thread::JoinHandle::join) {
        Ok(Ok(true)) => ExitCode::SUCCESS,
        _ => ExitCode::FAILURE,
    }
}

#[expect(clippy::print_stdout, reason = "a command that prints figures")]
fn run_targets(arguments: &Arguments) -> bool {
    let mut targets = fuzz::targets();
    if arguments.target == "list" {
        targets.iter().for_each(|target| println!("{}", target.name()));
        return true;
    }
    targets.retain(|target| arguments.target == "all" || target.name() == arguments.target);
    if targets.is_empty() {
        println!("unknown target '{}'; use --target list to see the available targets", arguments.target);
        return false;
    }
    let mut success = true;
    for target in &mut targets {
        success &= run_target(target.as_mut(), arguments);
    }
    success
}

#[expect(clippy::print_stdout, reason = "a command that prints figures")]
fn run_target(target: &mut dyn FuzzTarget, arguments: &Arguments) -> bool {
    if let Some(digits) = &arguments.input {
        let Some(input) = unhex(digits) else {
            println!("--input is not hexadecimal");
            return false;
        };
        let result = fuzz::replay(target, &input);
        println!("{}: {result:?}", target.name());
        return result.is_ok();
    }
    let inputs = arguments.inputs.div_ceil(target.relative_cost());
    match fuzz::run(target, arguments.seed, inputs, arguments.trace.as_deref()) {
        Ok(report) => {
            println!(
                "{}: {} inputs, {} shapes, {:.1} s, slowest {:.1} ms, no failure",
                target.name(),
                report.inputs,
                report.shapes,
                report.elapsed.as_secs_f64(),
                report.slowest.as_secs_f64() * 1000.0
            );
            true
        }
        Err(failure) => {
            println!("{failure}");
            false
        }
    }
}

fn unhex(digits: &str) -> Option<Vec<u8>> {
    let pairs = digits.as_bytes().chunks(2);
    pairs
        .map(|pair| {
            u8::from_str_radix(std::str::from_utf8(pair).ok().filter(|pair| pair.len() == 2)?, 16).ok()
        })
        .collect()
}
