//! `tepui stream realign`: resumes a failed job whose sink is ahead of its position, or behind it.

use std::process::ExitCode;

use anyhow::Context;
use tepui_sdk::artifacts;
use tepui_sdk::tepui::operator::DriverState;
use tepui_streaming::submit::request_realignment;

use super::savepoint::find_job;
use crate::args::ClientArgs;
use crate::commands::work::drivers;
use crate::output;

/// Flags of `tepui stream realign`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream status clicks
  tepui stream realign clicks

The job continues from its own position. A file sink's later files move to .superseded. PostgreSQL and Kafka
keep their later rows, and may get them again. Rows that a restored database lacks stay missing.")]
pub(super) struct RealignArgs {
    /// Job name.
    name: String,
    /// Confirm for a job from HTTP or TCP to files, whose later files may be the only copy of their records.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: RealignArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = &args.name;
    let (driver, job) = find_job(&client, name).await?;
    anyhow::ensure!(
        driver.state() == DriverState::DriverFailed,
        "{name} is {}, and only a failed job can be realigned; see `tepui stream status {name}`",
        drivers::state_name(&driver)
    );

    let moves_only_copy = job.source.receiver().is_some() && job.sink.writes_files();
    anyhow::ensure!(
        args.yes || !moves_only_copy,
        "the records that {name} has received since the backup will be only in .superseded, unless their senders \
         repeat them; add --yes to confirm"
    );

    let mut spec = driver.spec.clone().unwrap_or_default();
    request_realignment(&mut spec, driver.generation());
    let uris = &spec.command.get_or_insert_default().uris;
    artifacts::renew(&client, uris)
        .await
        .context("find the job's files, which `tepui submit` uploads again")?;
    client.submit_driver(spec).await.context("submit the driver")?;

    let message = format!("{name} will realign its sink and resume; see `tepui stream status {name}`");
    output::confirm(args.client.output, &serde_json::json!({ "name": name }), &message)?;
    Ok(ExitCode::SUCCESS)
}
