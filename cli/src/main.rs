//! Entry point of the `tepui` executable. The implementation is in the library.

use std::process::ExitCode;

fn main() -> ExitCode {
    tepui::main()
}
