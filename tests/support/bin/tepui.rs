//! The `tepui` executable, built by this package too so that its tests can start it.

#[path = "../../../cli/src/memory_allocator.rs"]
mod memory_allocator;

use std::process::ExitCode;

fn main() -> ExitCode {
    memory_allocator::configure();
    tepui::main(tepui_tests::BUILD_INFO)
}
