//! `tepui stream stop`: the end of a job that leaves nothing half done.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tepui_sdk::tepui::operator::DriverState;
use tepui_streaming::submit::rest;
use tokio::time::{Instant, sleep};

use super::savepoint;
use crate::args::ClientArgs;
use crate::commands::drivers;
use crate::output;

const LOOK: Duration = Duration::from_millis(200);

/// Flags of `tepui stream stop`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream stop clicks
  tepui stream stop clicks --savepoint /shared/savepoints/last

`tepui submit` with the same name lets the job go on.")]
pub(super) struct StopArgs {
    /// Name of the job.
    name: String,
    /// Make a savepoint in this folder, from which a job under another name can go on.
    #[arg(long, value_name = "FOLDER")]
    savepoint: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
}

/// Has one more driver launched that only publishes what was committed; whatever happens to it, the masters launch the next one. When it has
/// finished, everything committed has arrived, and nothing else is under way.
pub(super) async fn run(args: StopArgs) -> anyhow::Result<ExitCode> {
    let (client, name) = (args.client.client()?, args.name.as_str());
    let (driver, _) = savepoint::find(&client, name).await?;
    if let Some(folder) = &args.savepoint {
        anyhow::ensure!(!folder.exists(), "{} is there already; nothing was stopped", folder.display());
        if let Some(parent) = folder.parent() {
            std::fs::create_dir_all(parent)
                .with_context(|| format!("make {}; nothing was stopped", parent.display()))?;
        }
    }
    let mut spec = driver.spec.clone().unwrap_or_default();
    rest(&mut spec);
    if drivers::has_ended(&driver) {
        client.submit_driver(spec).await.context("submit the last driver")?;
    } else {
        client.update_driver(spec, None).await.context("stop the driver")?;
    }
    let deadline = Instant::now() + savepoint::PATIENCE;
    loop {
        let (driver, _) = savepoint::find(&client, name).await?;
        if driver.state() == DriverState::DriverFinished {
            break;
        }
        let state = drivers::state(&driver);
        anyhow::ensure!(
            !drivers::has_ended(&driver),
            "the last driver of {name} is {state} before all output has arrived; `tepui stream status {name}` may say why"
        );
        anyhow::ensure!(
            Instant::now() < deadline,
            "{name} runs no batch any more, but its output has not arrived yet; its driver, now {state}, ends by itself once it has"
        );
        sleep(LOOK).await;
    }
    output::note(&format!("{name} has stopped; all that it has committed has arrived"));
    if let Some(folder) = &args.savepoint {
        savepoint::take(&client, name, folder).await?;
    }
    Ok(ExitCode::SUCCESS)
}
