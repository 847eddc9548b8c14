//! `tepui stream scale`: changes the number of executors of a running job.

use std::process::ExitCode;

use anyhow::Context;
use tepui_streaming::submit;

use super::savepoint;
use crate::args::ClientArgs;
use crate::commands::work::drivers;
use crate::output;

/// Flags of `tepui stream scale`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream scale clicks 8

Equivalent to `tepui submit --replace` with a different `executors.count`. The next submit overrides it.")]
pub(super) struct ScaleArgs {
    /// Job name.
    name: String,
    /// New number of executors.
    executors: u32,
    #[command(flatten)]
    client: ClientArgs,
}

/// Restarts the driver with the new count. The next generation resumes from the same position, keeps the existing
/// executors, and launches or terminates executors to match.
pub(super) async fn run(args: ScaleArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = args.name.as_str();
    let (driver, _) = savepoint::find_job(&client, name).await?;
    anyhow::ensure!(
        !drivers::is_terminal(&driver),
        "{name} is {} and has no executors; set `executors.count` in the job file and resume it with `tepui submit`",
        drivers::state_name(&driver)
    );

    let mut spec = driver.spec.unwrap_or_default();
    let before = submit::scale(&mut spec, args.executors).with_context(|| format!("scale {name}"))?;
    let executors = if args.executors == 1 { "executor" } else { "executors" };
    if before == args.executors {
        output::print_status(&format!("{name} is already set to {before} {executors}"));
        return Ok(ExitCode::SUCCESS);
    }

    client.update_driver(spec, None).await.context("update the driver")?;
    output::print_status(&format!("scaling {name} to {} {executors} (was {before})", args.executors));
    Ok(ExitCode::SUCCESS)
}
