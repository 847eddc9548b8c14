//! `sim`, the simulation command that 0.1.0 documents: runs the package `tepui-simulate` with the same arguments.
//!
//! The simulation needs tokio's `test-util`, which this package must not enable: the benchmarks would measure it.

use std::os::unix::process::CommandExt;
use std::process::ExitCode;

fn main() -> ExitCode {
    let profile = if cfg!(debug_assertions) { "dev" } else { "release" };
    let error = tepui_tests::cargo::command("run")
        .args(["--profile", profile, "--package", "tepui-simulate", "--"])
        .args(std::env::args_os().skip(1))
        .exec();
    eprintln!("failed to run cargo: {error}");
    ExitCode::FAILURE
}
