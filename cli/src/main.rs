//! Entry point of the `tepui` executable. The implementation is in the library.

mod memory_allocator;

use std::process::ExitCode;

fn main() -> ExitCode {
    memory_allocator::configure();
    tepui::main(tepui::build_info!())
}
