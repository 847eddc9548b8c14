//! The changes and outcomes of a stream that the commands and the resource routes share. Repeating a change has no
//! further effect.

use anyhow::Context;
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::tepui::operator::{Driver, DriverSpec, DriverState};
use tepui_std_ext::text::format_count;
use tepui_streaming::submit::{self, is_publish_only, is_stream};

use super::status::JobReport;
use super::stop;
use crate::commands::work::drivers;
use crate::refusal::Refusal;

/// What a request did to a stream.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum StreamChange {
    Submitted,
    Updated,
    Unchanged,
    Stopping,
    AlreadyStopping,
    AlreadyStopped,
}

/// What a client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Goal {
    /// The end of a finite input.
    Finished,
    /// A batch, or the end of the input.
    Committed,
    /// A receiver with an address.
    Receiving,
    /// The end of the driver, with all committed output published.
    Stopped,
}

impl StreamChange {
    pub(crate) fn has_effect(self) -> bool {
        matches!(self, Self::Submitted | Self::Updated | Self::Stopping)
    }
}

/// Returns the driver of a stream, without parsing its job.
pub(crate) async fn find_driver(client: &Client, name: &str) -> anyhow::Result<Driver> {
    match drivers::wait::fetch_driver(client, name).await.context("look up the driver")? {
        Some(driver) if driver.spec.as_ref().is_some_and(is_stream) => Ok(driver),
        Some(_) => Err(Refusal::not_found(format!("driver {name} is not a streaming job")).into()),
        None => Err(Refusal::not_found(format!("stream {name:?} not found")).into()),
    }
}

/// Leaves the comparison with the active driver to the masters, because clients see it with its passwords redacted.
/// Returns `None` if that driver differs.
pub(crate) async fn submit_if_new(
    client: &Client,
    spec: &DriverSpec,
) -> anyhow::Result<Option<StreamChange>> {
    match client.submit_driver(spec.clone()).await {
        Ok(response) if response.created() => Ok(Some(StreamChange::Submitted)),
        Ok(_) => Ok(Some(StreamChange::Unchanged)),
        Err(error) if is_conflict(&error) => Ok(None),
        Err(error) => Err(error).context("submit the driver"),
    }
}

/// Like [`submit_if_new`], but replaces a driver that differs.
pub(crate) async fn submit_or_update(client: &Client, spec: &DriverSpec) -> anyhow::Result<StreamChange> {
    if let Some(change) = submit_if_new(client, spec).await? {
        return Ok(change);
    }

    match client.update_driver(spec.clone(), None).await {
        Ok(()) => Ok(StreamChange::Updated),
        // The driver has ended between the two calls, as it does shortly after a stop.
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

/// Restarts the driver with another number of executors, and returns the previous number. The next generation resumes
/// from the same position, keeps the existing executors, and launches or terminates executors to match.
pub(crate) async fn scale(client: &Client, driver: &Driver, executors: u32) -> anyhow::Result<u32> {
    let mut spec = driver.spec.clone().unwrap_or_default();
    let name = spec.name().to_owned();
    if drivers::is_terminal(driver) {
        let state = drivers::state_name(driver);
        let remedy = "set `executors.count` in the job file and resume it with `tepui submit`";
        return Err(Refusal::conflict(format!("{name} is {state} and has no executors; {remedy}")).into());
    }
    if is_publish_only(&spec) {
        return Err(Refusal::conflict(format!("scale {name}: the job is being stopped")).into());
    }

    let before = submit::scale(&mut spec, executors).with_context(|| format!("scale {name}"))?;
    if before != executors {
        client.update_driver(spec, None).await.context("update the driver")?;
    }
    Ok(before)
}

/// Begins the clean stop of a stream, unless it has begun or ended.
pub(crate) async fn request_stop(client: &Client, driver: &Driver) -> anyhow::Result<StreamChange> {
    // A driver that failed or was killed may have left committed output unpublished.
    if driver.state() == DriverState::DriverFinished {
        return Ok(StreamChange::AlreadyStopped);
    }
    if !drivers::is_terminal(driver) && driver.spec.as_ref().is_some_and(is_publish_only) {
        return Ok(StreamChange::AlreadyStopping);
    }

    stop::begin(client, driver).await?;
    Ok(StreamChange::Stopping)
}

impl Goal {
    /// Returns the description of the success or the failure, or `None` while neither is known. Generations before
    /// `first_generation` do not count. `driver` must have been read before `report`, so that an end is final.
    pub(crate) fn judge(
        self,
        driver: &Driver,
        report: &JobReport,
        first_generation: u64,
    ) -> Option<Result<String, String>> {
        let summary = &report.summary;
        let has_committed = summary.batches.last().is_some_and(|batch| batch.generation >= first_generation);
        let is_receiving = driver.generation() >= first_generation && !report.receivers.is_empty();

        match driver.state() {
            DriverState::DriverRunning if self == Self::Committed && has_committed => {
                Some(Ok(format!("running, batch {} is committed", summary.batch)))
            }
            DriverState::DriverRunning if self == Self::Receiving && is_receiving => {
                Some(Ok("receiving".to_owned()))
            }
            DriverState::DriverFinished => Some(match self {
                Self::Stopped => Ok("stopped; all committed output is published".to_owned()),
                _ if !summary.finished => Err("another command stopped it".to_owned()),
                Self::Receiving => Err("it has finished, and has no receivers".to_owned()),
                Self::Finished | Self::Committed => {
                    Ok(format!("finished after {}", format_count(summary.records, "record")))
                }
            }),
            DriverState::DriverFailed | DriverState::DriverKilled => {
                let cause = summary.last_error.as_deref().unwrap_or(driver.message());
                Some(Err(format!("its driver is {}: {cause}", drivers::state_name(driver))))
            }
            _ => None,
        }
    }
}
