//! `tepui kill-driver`: terminates a supervised driver without restarting it.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::Value;
use tepui_proto::stream_status::REGISTER_KEY;
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};

use super::{is_terminal, state_name};
use crate::args::{ClientArgs, parse_duration};
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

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

    let name = &args.name;
    let stored = client.state_get(name, REGISTER_KEY).await.unwrap_or_default();
    if serde_json::from_slice(stored.value()).is_ok_and(|register| has_unpublished_rows(&register)) {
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
        remove(&client, &args.name, timeout)
            .await
            .with_context(|| format!("remove the driver {}", args.name))?;

        let result = serde_json::json!({"action": "remove", "name": args.name});
        output::confirm(args.client.output, &result, &format!("driver {} is removed", args.name))?;
        return Ok(ExitCode::SUCCESS);
    }

    let result = serde_json::json!({"action": "kill", "name": args.name});
    output::confirm(args.client.output, &result, &message)?;
    Ok(ExitCode::SUCCESS)
}

/// Returns whether a stream's register has rows that are not known to be in its sink.
fn has_unpublished_rows(register: &Value) -> bool {
    let is_published = register["published"] == true || register["finished"] == true;
    let has_output = register["committed"]["outputs"].get(0).is_some();
    (has_output && !is_published) || register["waiting_output"]["rows"].as_u64() > Some(0)
}

/// Removes a killed driver as soon as it and its framework have ended.
async fn remove(client: &Client, name: &str, timeout: Duration) -> Result<(), OperatorError> {
    let start = Instant::now();
    loop {
        match client.remove_driver(name).await {
            Err(OperatorError::Call(CallError::Refused { status: 409, .. })) if start.elapsed() < timeout => {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            // The kill has found the driver, so this is the retry of a removal whose response was lost.
            Err(OperatorError::Call(CallError::Refused { status: 404, .. })) => return Ok(()),
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn staged_and_waiting_rows_are_unpublished() {
        for (register, expected) in [
            (json!({"committed": {"outputs": [{}]}}), true),
            (json!({"committed": {"outputs": [{}]}, "published": true}), false),
            (json!({"published": true, "waiting_output": {"rows": 1}}), true),
            (json!("of another framework"), false),
        ] {
            assert_eq!(has_unpublished_rows(&register), expected, "{register}");
        }
    }
}
