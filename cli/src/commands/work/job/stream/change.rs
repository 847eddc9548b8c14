//! `tepui job run` and `stop` for a stream. Both keep its position, and do nothing if there is nothing to change.

use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::json;
use tepui_proto::resources::Resources;
use tepui_proto::stream_status::{REGISTER_KEY, StreamStatus};
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::tepui::operator::{Driver, DriverSpec, DriverState};
use tepui_streaming::Job;

use super::select::{find_owner, is_stream};
use crate::commands::work::drivers;
use crate::commands::work::job::change::ChangeArgs;
use crate::commands::work::job::uploads::UploadFlags;
use crate::commands::work::stream::savepoint::find_job;
use crate::commands::work::stream::status::read_register;
use crate::commands::work::stream::{stop, submit};
use crate::commands::work::submit::SubmitFlags;
use crate::fit;
use crate::output::{self, print_status};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, PartialEq, Eq)]
enum StreamChange {
    Submitted,
    Updated,
    Unchanged,
    Stopping,
    AlreadyStopped,
}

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

    let mut spec = Box::pin(submit::prepare(job, &flags, &files, &args.driver.client)).await?;
    if let Some(previous) = previous_spec {
        preserve_flags(&mut spec, previous)?;
    }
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
    let (driver, job) = find_job(&client, name).await?;

    // A driver that failed or was killed may have left committed output unpublished.
    let change = if driver.state() == DriverState::DriverFinished {
        StreamChange::AlreadyStopped
    } else {
        stop::begin(&client, &driver).await?;
        stop::warn_of_received_records(&job);
        StreamChange::Stopping
    };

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

/// Keeps `job run` from silently undoing the flags of an earlier `stream submit`.
fn preserve_flags(spec: &mut DriverSpec, previous: &DriverSpec) -> anyhow::Result<()> {
    // These may also have been removed from the file on purpose, so they can be neither kept nor dropped.
    let identity = list_identity(spec);
    if let Some(lost) = list_identity(previous).iter().find(|item| !identity.contains(item)) {
        bail!(
            "stream {} was not changed, because it would lose {lost}; set that in the file, or use \
             `tepui stream submit --replace`",
            spec.name()
        );
    }

    spec.supervise = previous.supervise;
    spec.lease_ms = previous.lease_ms;

    let before = Resources::from_proto(&previous.resources)?;
    let after = Resources::from_proto(&spec.resources)?;
    if before != after {
        print_status(&format!(
            "warning: the driver's resources change from {before} to {after}; to choose them, use \
             `tepui stream submit --replace --resources`"
        ));
    }
    Ok(())
}

/// Describes the parts of a driver that `--user` and `--secret` can set.
fn list_identity(spec: &DriverSpec) -> Vec<String> {
    let mut items = Vec::new();
    let Some(command) = &spec.command else { return items };

    if command.user.is_some() {
        items.push("its `user`".to_owned());
    }
    for variable in command.environment.iter().flat_map(|environment| &environment.variables) {
        if variable.secret.is_some() {
            items.push(format!("the secret in {}", variable.name()));
        }
    }
    items
}

/// Leaves the comparison with the active driver to the masters, because clients see it with its passwords redacted.
async fn submit_or_update(client: &Client, spec: &DriverSpec) -> anyhow::Result<StreamChange> {
    match client.submit_driver(spec.clone()).await {
        Ok(response) if response.created() => return Ok(StreamChange::Submitted),
        Ok(_) => return Ok(StreamChange::Unchanged),
        Err(error) if is_conflict(&error) => {}
        Err(error) => return Err(error).context("submit the driver"),
    }

    match client.update_driver(spec.clone(), None).await {
        Ok(()) => Ok(StreamChange::Updated),
        // The driver has ended between the two calls, as it does shortly after `job stop`.
        Err(error) if is_conflict(&error) => {
            client.submit_driver(spec.clone()).await.context("submit the driver")?;
            Ok(StreamChange::Submitted)
        }
        Err(error) => Err(error).context("update the driver"),
    }
}

fn is_conflict(error: &OperatorError) -> bool {
    matches!(error, OperatorError::Call(CallError::Refused { status: 409, .. }))
}

/// Waits for the end of a finite stream, or for any other to commit a batch after `replaced_generation`.
async fn wait_for_result(client: &Client, job: &Job, replaced_generation: u64) -> anyhow::Result<String> {
    let name = &job.name;
    let goal = if job.source.finite { "the end of its input" } else { "a commit, which needs input" };
    print_status(&format!("waiting for {goal}"));

    loop {
        // The driver is read first, so that the status of one that has ended is final.
        let (driver, _) = find_job(client, name).await?;
        let status: StreamStatus = read_register(client, name, REGISTER_KEY).await?;
        let has_committed = status.batches.last().is_some_and(|batch| batch.generation > replaced_generation);

        match driver.state() {
            DriverState::DriverRunning if has_committed && !job.source.finite => {
                return Ok(format!("running, batch {} is committed", status.committed.batch));
            }
            DriverState::DriverFinished if status.finished => {
                return Ok(format!("finished after {} records", status.totals.records));
            }
            DriverState::DriverFinished => bail!("another command stopped it"),
            DriverState::DriverFailed | DriverState::DriverKilled => bail!(
                "its driver is {}: {}\nsee `tepui job logs {name} --stream`",
                drivers::state_name(&driver),
                status.last_error.as_deref().unwrap_or(driver.message())
            ),
            _ => tokio::time::sleep(POLL_INTERVAL).await,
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
        StreamChange::Stopping => "stopping",
        StreamChange::AlreadyStopped => "already stopped",
    };
    let text = format!("stream {name}: {description}");
    let changed = !matches!(change, StreamChange::Unchanged | StreamChange::AlreadyStopped);
    let mut result = json!({"name": name, "kind": "stream", "changed": changed});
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

#[cfg(test)]
mod tests {
    use tepui_streaming::submit::driver_spec;

    use super::*;

    fn build_spec(user: Option<&str>, secrets: &[String]) -> DriverSpec {
        let text = "name = 'a'\nsource = { kind = 'files', path = '/in', columns = [{ name = 'n' }] }\n\
                    sink = { kind = 'files', path = '/out' }";
        driver_spec(&Job::from_toml_str(text).unwrap().with_identity(user, secrets).unwrap()).unwrap()
    }

    #[test]
    fn a_user_or_a_secret_is_not_dropped() {
        for (previous, lost) in [
            (build_spec(Some("etl"), &[]), "lose its `user`"),
            (build_spec(None, &["db".to_owned()]), "lose the secret in DB"),
        ] {
            let error = preserve_flags(&mut build_spec(None, &[]), &previous).unwrap_err();
            assert!(error.to_string().contains(lost), "{error}");
            preserve_flags(&mut previous.clone(), &previous).unwrap();
        }
    }
}
