//! The `bench` command: builds the package `tepui-bench`, which other builds leave out, and runs it.

use std::process::ExitCode;

fn main() -> ExitCode {
    tepui_tests::cargo::exec_run(&["--package=tepui-bench", "--features=benchmarks"])
}
