//! The `tepui` executable, built by this package too so that its tests can start it.

use std::process::ExitCode;

fn main() -> ExitCode {
    tepui::main()
}
