//! `tepui stream purge`: deletes the checkpoint that the masters keep for a job that is no longer needed.

use std::process::ExitCode;

use anyhow::Context;
use tepui_streaming::checkpoint;

use super::savepoint::find_job;
use crate::args::ClientArgs;
use crate::commands::work::drivers;
use crate::output;

/// Flags of `tepui stream purge`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream stop clicks --savepoint last
  tepui stream purge clicks --yes")]
pub(super) struct PurgeArgs {
    /// Job name.
    name: String,
    /// Confirm that the job's state, unpublished output and dead letters are to be deleted for good.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: PurgeArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = &args.name;
    let (driver, _) = find_job(&client, name).await?;
    anyhow::ensure!(
        drivers::is_terminal(&driver),
        "{name} is still active; run `tepui stream stop {name}` first"
    );
    anyhow::ensure!(
        args.yes,
        "this deletes the state, unpublished output and dead letters that the masters keep for {name}, which then \
         cannot resume from them; add --yes to confirm"
    );

    let purged = checkpoint::purge(&client, name).await.context("delete the checkpoint")?;
    let message = if purged {
        format!("deleted the checkpoint of {name} in the cluster")
    } else {
        format!("{name} has no checkpoint in the cluster")
    };
    output::confirm(args.client.output, &serde_json::json!({ "name": name, "purged": purged }), &message)?;
    Ok(ExitCode::SUCCESS)
}
