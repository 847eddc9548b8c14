//! `tepui job run` and `stop` for a stream. Both keep its position, and do nothing if there is nothing to change.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::json;
use tepui_proto::resources::Resources;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Driver, DriverSpec, DriverState};
use tepui_streaming::Job;
use tepui_streaming::infer::escape_controls;

use super::select::{find_owner, is_stream};
use crate::commands::work::job::change::ChangeArgs;
use crate::commands::work::job::uploads::UploadFlags;
use crate::commands::work::stream::control::{
    Goal, StreamChange, find_driver, request_stop, submit_or_update,
};
use crate::commands::work::stream::status::fetch_stream;
use crate::commands::work::stream::{stop, submit};
use crate::commands::work::submit::SubmitFlags;
use crate::fit;
use crate::output::{self, print_status};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Creates, updates or resumes a stream.
pub(crate) async fn run(job: &Job, uploads: &UploadFlags, args: &ChangeArgs) -> anyhow::Result<()> {
    ensure!(args.driver.role.is_none(), "--role does not apply to a stream file; set `role` in the file");
    ensure!(
        args.driver.owner.is_none(),
        "--owner does not apply to a stream file; use `tepui stream submit`"
    );

    let files = uploads.parse_for_stream()?;
    let mut flags = SubmitFlags::default();
    flags.clear_files = uploads.clear_files;

    let client = args.driver.client.client()?;
    let previous = client.get_drivers(Some(&job.name)).await.context("look up the driver")?.pop();
    let previous_spec = previous.as_ref().and_then(|driver| driver.spec.as_ref());
    if let Some(previous) = previous_spec {
        ensure_replaceable(previous, &find_owner(&args.driver).await?)?;
    }

    let spec = Box::pin(submit::prepare(job, &flags, &files, &args.driver.client)).await?;
    let change = Box::pin(submit_or_update(&client, &spec)).await?;

    let resources = Resources::from_proto(&spec.resources)?;
    fit::warn_if_unplaceable(&client, "the driver", &resources, spec.role(), &[]).await;
    submit::warn_if_executors_do_not_fit(&client, job, spec.role()).await;

    // A commit of the replaced driver says nothing about the new file.
    let replaced_generation = match change {
        StreamChange::Unchanged => 0,
        _ => previous.as_ref().map_or(0, Driver::generation),
    };
    report(&job.name, change, args, Box::pin(wait_for_result(&client, job, replaced_generation))).await
}

/// Stops a stream as `tepui stream stop` does, but waits only with `--wait`.
pub(crate) async fn stop(name: &str, args: &ChangeArgs) -> anyhow::Result<()> {
    let client = args.driver.client.client()?;
    let driver = find_driver(&client, name).await?;
    let change = request_stop(&client, &driver).await?;
    if change != StreamChange::AlreadyStopped {
        stop::warn_of_received_records(&driver);
    }

    let stopped = async {
        stop::wait_until_published(&client, name, Duration::MAX).await?;
        anyhow::Ok("stopped; all committed output is published".to_owned())
    };
    report(name, change, args, Box::pin(stopped)).await
}

/// Driver names are cluster-wide, so a name may be taken by a driver that the user does not mean to replace.
fn ensure_replaceable(previous: &DriverSpec, user: &str) -> anyhow::Result<()> {
    let name = previous.name();
    let remedy = "choose another `name`, or replace it with `tepui stream submit --replace`";
    ensure!(is_stream(previous), "driver {name} exists and is not a stream; {remedy}");
    ensure!(previous.principal() == user, "stream {name} belongs to {:?}; {remedy}", previous.principal());
    Ok(())
}

/// Waits for the end of a finite stream, or for any other to commit a batch after `replaced_generation`.
async fn wait_for_result(client: &Client, job: &Job, replaced_generation: u64) -> anyhow::Result<String> {
    let name = &job.name;
    let goal = if job.source.finite { Goal::Finished } else { Goal::Committed };
    let awaited = if job.source.finite { "the end of its input" } else { "a commit, which needs input" };
    print_status(&format!("waiting for {awaited}"));

    let mut last_stall = None;
    loop {
        let driver = find_driver(client, name).await?;
        let report = fetch_stream(client, &driver).await?;
        if let Some(reason) = &report.waits_for
            && report.waits_for != last_stall
        {
            print_status(&format!("{name} is waiting for {}", escape_controls(reason)));
        }
        last_stall.clone_from(&report.waits_for);

        match goal.judge(&driver, &report, replaced_generation + 1) {
            Some(Ok(message)) => return Ok(message),
            Some(Err(message)) if driver.state() == DriverState::DriverFinished => bail!(message),
            Some(Err(message)) => bail!("{message}\nsee `tepui job logs {name} --stream`"),
            None => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

/// Prints a change and, with `--wait`, its outcome.
async fn report(
    name: &str,
    change: StreamChange,
    args: &ChangeArgs,
    outcome: impl Future<Output = anyhow::Result<String>>,
) -> anyhow::Result<()> {
    let format = args.driver.client.output;
    let description = match change {
        StreamChange::Submitted => "submitted",
        StreamChange::Updated => "restarting with the new file",
        StreamChange::Unchanged => "unchanged",
        StreamChange::Stopping | StreamChange::AlreadyStopping => "stopping",
        StreamChange::AlreadyStopped => "already stopped",
    };
    let text = format!("stream {name}: {description}");
    let mut result = json!({"name": name, "kind": "stream", "changed": change.has_effect()});
    if !args.wait {
        return output::print(format, &result, || text);
    }

    print_status(&text);
    let outcome =
        tokio::time::timeout(args.wait_timeout.unwrap_or(Duration::MAX), outcome).await.map_err(|_| {
            anyhow!("--wait-timeout expired; stream {name} continues, see `tepui job status {name} --stream`")
        })?;

    result["succeeded"] = outcome.is_ok().into();
    let text = outcome.as_ref().map(|message| format!("stream {name}: {message}")).unwrap_or_default();
    let printed = output::print(format, &result, || text);
    // A closed pipe must not hide the stream's failure.
    outcome.with_context(|| format!("stream {name}"))?;
    printed
}
