//! Selection of streams. As with jobs, a command sees only those of one owner, and of `--role` if it is given.
//!
//! A job and a stream may share a name. The name then means the job, so that a new stream never redirects a script.

use anyhow::{Context, ensure};
use tepui_http::auth::{UserInfo, WHOAMI_PATH};
use tepui_sdk::tepui::operator::{Driver, DriverSpec};
pub(crate) use tepui_streaming::submit::is_stream;

use crate::api;
use crate::commands::work::job::target::{DriverArgs, JobHandle};
use crate::output::print_status;

/// Returns the drivers of the streams that the flags select.
pub(crate) async fn list(args: &DriverArgs) -> anyhow::Result<Vec<Driver>> {
    let mut drivers = fetch_drivers(args).await?;
    let owner = find_owner(args).await?;

    let matches =
        |spec: &DriverSpec| spec.principal() == owner && args.selects_role(spec.role()) && is_stream(spec);
    drivers.retain(|driver| driver.spec.as_ref().is_some_and(matches));
    Ok(drivers)
}

/// Returns whether `name` means a stream. With `only_streams`, it must, and no job driver is contacted.
pub(crate) async fn is_selected(args: &DriverArgs, name: &str, only_streams: bool) -> anyhow::Result<bool> {
    let mut specs = fetch_drivers(args).await?.into_iter().filter_map(|driver| driver.spec);
    let Some(spec) = specs.find(|spec| spec.name() == name && is_stream(spec)) else {
        ensure!(
            !only_streams,
            "stream '{name}' does not exist, or you may not view it; `tepui job status --stream` lists the streams"
        );
        return Ok(false);
    };
    let matches_flags = spec.principal() == find_owner(args).await? && args.selects_role(spec.role());

    if !only_streams {
        // A job driver that cannot be asked may have such a job, so its failure must not select the stream.
        let has_job = Box::pin(has_job(args, name)).await.with_context(|| {
            format!("look for a job named {name} (--stream selects the stream of that name)")
        })?;
        if has_job {
            if matches_flags {
                print_status(&format!(
                    "note: {name} means the job; --stream selects the stream of that name"
                ));
            }
            return Ok(false);
        }
    }

    ensure!(
        matches_flags,
        "{name} is a stream of another owner or role; select it with --owner {:?} --role {:?}",
        spec.principal(),
        spec.role()
    );
    Ok(true)
}

/// Rejects a stream in a command that only jobs have.
pub(crate) async fn ensure_not_selected(args: &DriverArgs, name: &str) -> anyhow::Result<()> {
    let mut specs = fetch_drivers(args).await?.into_iter().filter_map(|driver| driver.spec);
    if specs.any(|spec| spec.name() == name && is_stream(&spec)) {
        ensure!(
            Box::pin(has_job(args, name)).await?,
            "{name} is a stream, and this command is for jobs; see `tepui stream --help`"
        );
    }
    Ok(())
}

/// Returns `--owner` or else the user's principal, which is empty for an anonymous user.
pub(super) async fn find_owner(args: &DriverArgs) -> anyhow::Result<String> {
    if let Some(owner) = &args.owner {
        return Ok(owner.clone());
    }

    match api::get::<UserInfo>(&args.client, WHOAMI_PATH).await {
        // Masters of 0.1.0 lack this route, and their drivers have no owners.
        Err(error) if api::rejection_status(&error) == Some(404) => Ok(String::new()),
        user => Ok(user?.principal.unwrap_or_default()),
    }
}

async fn fetch_drivers(args: &DriverArgs) -> anyhow::Result<Vec<Driver>> {
    Box::pin(args.client.client()?.get_drivers(None)).await.context("get the drivers")
}

async fn has_job(args: &DriverArgs, name: &str) -> anyhow::Result<bool> {
    for driver in args.list_drivers_if_any().await? {
        let job = JobHandle { driver, name: name.to_owned() };
        if job.find_status(None).await?.is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}
