//! `tepui stream dismiss`: removes a problem that a stream cannot clear itself, such as a past loss of records.
//!
//! Only a driver writes the job's register, so the request travels in the specification of the next one.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use tepui_proto::stream_status::{REGISTER_KEY, StreamStatus};
use tepui_sdk::artifacts;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::DriverState;
use tepui_streaming::change::ChangePlan;
use tepui_streaming::infer::escape_controls;
use tepui_streaming::local::LocalRun;
use tepui_streaming::submit::request_dismissal;
use tokio::time::{Instant, sleep};

use super::savepoint::find_job;
use crate::args::ClientArgs;
use crate::commands::work::drivers;
use crate::commands::work::workload_file::WorkloadFile;
use crate::output;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Flags of `tepui stream dismiss`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui stream dismiss clicks reused_numbers
  tepui stream dismiss --local job.toml mixed_output

The driver restarts at its position. A problem whose cause remains is raised again.")]
pub(super) struct DismissArgs {
    /// Job name or, with --local, its job file.
    name: String,
    /// Kind of the problem, as `tepui stream status` shows it.
    kind: String,
    /// Dismiss a problem of `tepui stream run`, which must not be running.
    #[arg(long)]
    local: bool,
    #[command(flatten)]
    client: ClientArgs,
}

pub(super) async fn run(args: DismissArgs) -> anyhow::Result<ExitCode> {
    let DismissArgs { name, kind, .. } = &args;
    if args.local {
        Box::pin(dismiss_locally(Path::new(name), kind)).await?;
    } else {
        Box::pin(dismiss_on_cluster(&args.client.client()?, name, kind)).await?;
    }

    let result = serde_json::json!({ "name": name, "kind": kind });
    output::confirm(args.client.output, &result, &format!("dismissed {kind} of {name}"))?;
    Ok(ExitCode::SUCCESS)
}

async fn dismiss_locally(path: &Path, kind: &str) -> anyhow::Result<()> {
    let job = WorkloadFile::read(path)?.parse_stream()?.for_local_run();
    anyhow::ensure!(ChangePlan::against_local_run(&job)?.is_some(), "{} has no local run", job.name);

    let run = LocalRun::open(&job, 0)?;
    ensure_raised(&run.progress().status, kind)?;
    Ok(run.dismiss(kind).await?)
}

async fn dismiss_on_cluster(client: &Client, name: &str, kind: &str) -> anyhow::Result<()> {
    let (driver, _) = find_job(client, name).await?;
    ensure_raised(&read_status(client, name).await?, kind)?;

    let mut spec = driver.spec.clone().unwrap_or_default();
    request_dismissal(&mut spec, kind, driver.generation());
    if driver.state() == DriverState::DriverFinished {
        // The driver of a finished or stopped job exits again without running a batch.
        let uris = &spec.command.get_or_insert_default().uris;
        artifacts::renew(client, uris).await.context("find the job's files")?;
        client.submit_driver(spec).await.context("submit the driver")?;
    } else if drivers::is_terminal(&driver) {
        anyhow::bail!(
            "{name} is {}; first submit it again, or run `tepui stream stop {name}`",
            drivers::state_name(&driver)
        );
    } else {
        client.update_driver(spec, None).await.context("restart the driver")?;
    }

    let started = Instant::now();
    while read_status(client, name).await?.generation <= driver.generation() {
        anyhow::ensure!(
            started.elapsed() < RESTART_TIMEOUT,
            "the problem stays until the next driver of {name} starts; see `tepui drivers {name}`"
        );
        sleep(POLL_INTERVAL).await;
    }

    let remains = read_status(client, name).await?.problems.iter().any(|problem| problem.kind == kind);
    anyhow::ensure!(!remains, "{name} still reports {kind}; fix its cause, and repeat the command");
    Ok(())
}

async fn read_status(client: &Client, name: &str) -> anyhow::Result<StreamStatus> {
    let stored = client.state_get(name, REGISTER_KEY).await.context("read the job's status")?;
    Ok(serde_json::from_slice(stored.value()).unwrap_or_default())
}

fn ensure_raised(status: &StreamStatus, kind: &str) -> anyhow::Result<()> {
    let kinds: Vec<&str> = status.problems.iter().map(|problem| problem.kind.as_str()).collect();
    anyhow::ensure!(!kinds.is_empty(), "the job has no problem to dismiss");
    anyhow::ensure!(
        kinds.contains(&kind),
        "the job has no problem {kind}; it has {}",
        escape_controls(&kinds.join(", "))
    );
    Ok(())
}
