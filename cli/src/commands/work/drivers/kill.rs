//! `tepui kill-driver`: terminates a supervised driver without restarting it.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tepui_workloads::drivers;

use crate::args::{ClientArgs, parse_duration, to_millis};
use crate::output;

/// Flags of `tepui kill-driver`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui kill-driver flights
  tepui kill-driver flights --grace 30secs
  tepui kill-driver flights --remove")]
pub struct KillDriverArgs {
    /// Driver name.
    name: String,
    /// Time between SIGTERM and SIGKILL [default: the agent's --kill-grace].
    #[arg(long, value_parser = parse_duration, value_name = "DURATION")]
    grace: Option<Duration>,
    /// Wait for the driver to terminate, then delete it with its registers and its checkpoints in the masters. This
    /// releases its name, and a stream or the jobs of a job driver cannot resume.
    #[arg(long)]
    remove: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Asks the leader to kill a driver. Waits for it to exit only if it is to be removed.
///
/// # Errors
/// Fails if no leading master responds or the driver does not exist.
pub async fn run(args: KillDriverArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = &args.name;
    let killed = drivers::kill(&client, name, args.grace.map(to_millis)).await;
    let killed = killed.with_context(|| format!("kill the driver {name}"))?;

    if killed.has_unpublished_rows {
        let outlook = if args.remove {
            "a removed stream never publishes them".to_owned()
        } else {
            format!("`tepui stream stop {name}` publishes them")
        };
        output::print_status(&format!(
            "warning: the sink may lack rows that {name} has committed; {outlook}"
        ));
    }

    if args.remove {
        let timeout = args.client.timeout.saturating_add(args.grace.unwrap_or_default());
        drivers::remove(&client, name, timeout).await.with_context(|| format!("remove the driver {name}"))?;

        let result = serde_json::json!({"action": "remove", "name": args.name});
        output::confirm(args.client.output, &result, &format!("driver {} is removed", args.name))?;
        return Ok(ExitCode::SUCCESS);
    }

    let message = match killed.earlier_end {
        Some(state) => format!("driver {name} is already {state}"),
        None => format!("driver {name} is being killed"),
    };
    let result = serde_json::json!({"action": "kill", "name": args.name});
    output::confirm(args.client.output, &result, &message)?;
    Ok(ExitCode::SUCCESS)
}
