//! `sim`, the simulation command that 0.1.0 documents: runs the package `tepui-simulate` with the same arguments.
//!
//! The simulation needs tokio's `test-util`, which this package must not enable: the benchmarks would measure it.

use std::process::ExitCode;

fn main() -> ExitCode {
    tepui_tests::cargo::exec_run(&["--package=tepui-simulate"])
}
