//! `tepui kill-driver`: terminates a supervised driver without restarting it.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::OperatorError;

use super::{is_terminal, state_name};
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
    let client = args.client.client()?;
    let describe_failure = || format!("kill the driver {}", args.name);

    let before = match client.get_drivers(Some(&args.name)).await {
        Err(error @ OperatorError::Call(CallError::Unreachable(_))) => {
            return Err(error).with_context(describe_failure);
        }
        // A user may be allowed to kill a driver, but not to view it.
        drivers => drivers.unwrap_or_default(),
    };
    let message = match before.first() {
        Some(driver) if is_terminal(driver) => {
            format!("driver {} is already {}", args.name, state_name(driver))
        }
        _ => format!("driver {} is being killed", args.name),
    };

    let grace_ms = args.grace.map(|grace| u64::try_from(grace.as_millis()).unwrap_or(u64::MAX));
    client.kill_driver(&args.name, grace_ms).await.with_context(describe_failure)?;

    let result = serde_json::json!({"action": "kill", "name": args.name});
    output::confirm(args.client.output, &result, &message)?;
    Ok(ExitCode::SUCCESS)
}
