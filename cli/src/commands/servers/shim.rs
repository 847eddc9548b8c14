//! `tepui supervise`: entry point of the shim, the small per-container process. Started by the agent.

use std::ffi::OsString;
use std::process::ExitCode;

/// Name of the subcommand. Agents depend on it.
pub(crate) const NAME: &str = "supervise";

/// Arguments that the agent passes to the shim.
#[derive(Clone, Debug, clap::Args)]
pub struct ShimArgs {
    /// Arguments of the shim, passed through unparsed.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Runs the shim until its task terminates.
pub fn run(args: ShimArgs) -> ExitCode {
    run_raw(args.arguments)
}

/// Runs the shim from raw arguments. A host has one shim per task, so this path avoids the time and memory that
/// building the full command-line parser takes.
pub(crate) fn run_raw(arguments: impl IntoIterator<Item = OsString>) -> ExitCode {
    let code = tepui_agent::shim_main(arguments);
    ExitCode::from(u8::try_from(code).unwrap_or(crate::exit::FAILED))
}
