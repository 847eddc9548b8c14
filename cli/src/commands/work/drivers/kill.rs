//! `tepui kill-driver`: terminates a supervised driver without restarting it.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;

use crate::args::{ClientArgs, parse_duration};
use crate::output;

/// Flags of `tepui kill-driver`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui kill-driver flights
  tepui kill-driver flights --grace 30secs")]
pub struct KillDriverArgs {
    /// Driver name.
    name: String,
    /// Time between SIGTERM and SIGKILL [default: the agent's --kill-grace].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    grace: Option<Duration>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Asks the leader to kill a driver. Does not wait for it to exit.
///
/// # Errors
/// Fails if no leading master responds or the driver does not exist.
pub async fn run(args: KillDriverArgs) -> anyhow::Result<ExitCode> {
    let grace_ms = args.grace.map(|grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
    args.client
        .client()?
        .kill_driver(&args.name, grace_ms)
        .await
        .with_context(|| format!("kill the driver {}", args.name))?;
    let result = serde_json::json!({"action": "kill", "name": args.name});
    output::confirm(args.client.output, &result, &format!("driver {} is being killed", args.name))?;
    Ok(ExitCode::SUCCESS)
}
