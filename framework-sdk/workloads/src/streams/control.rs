//! The lookup and the scaling of a stream, and the result of every change. Repeating a change has no further effect.

use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::{Driver, DriverState};
use tepui_streaming::Job;
use tepui_streaming::submit::{self, is_publish_only, is_stream};

use crate::drivers::{self, DriverChange};
use crate::error::{Context, Result, WorkloadError, require};

/// The result of a change to a stream.
pub struct StreamOutcome {
    pub name: String,
    pub role: String,
    pub change: DriverChange,
    /// From this generation of the driver on, all launches run the result.
    pub generation: u64,
    pub warnings: Vec<String>,
}

impl StreamOutcome {
    /// `driver` was read before the change, if that had an effect.
    pub(super) fn new(driver: &Driver, change: DriverChange, warnings: Vec<String>) -> Self {
        let spec = driver.spec.clone().unwrap_or_default();
        let generation = find_first_generation(driver, change);
        Self { name: spec.name().to_owned(), role: spec.role().to_owned(), change, generation, warnings }
    }
}

/// A retry can find the old generation still running.
fn find_first_generation(driver: &Driver, change: DriverChange) -> u64 {
    let awaits_launch =
        change.has_effect() || driver.replacing() || driver.state() == DriverState::DriverQueued;
    driver.generation() + u64::from(awaits_launch)
}

/// Returns the driver of a stream, without parsing its job.
pub async fn find_driver(client: &Client, name: &str) -> Result<Driver> {
    match drivers::fetch_driver(client, name).await.context("look up the driver")? {
        Some(driver) if driver.spec.as_ref().is_some_and(is_stream) => Ok(driver),
        Some(_) => Err(WorkloadError::not_found(format!("driver {name} is not a streaming job"))),
        None => Err(WorkloadError::not_found(format!("stream {name:?} not found"))),
    }
}

pub async fn find_job(client: &Client, name: &str) -> Result<(Driver, Job)> {
    let driver = find_driver(client, name).await?;
    let spec = driver.spec.clone().unwrap_or_default();
    let job = submit::job_of(&spec).with_context(|| format!("read the job of driver {name}"))?;
    let job = job.ok_or_else(|| WorkloadError::not_found(format!("driver {name} is not a streaming job")))?;
    Ok((driver, job))
}

/// Restarts the driver with another number of executors, and returns the previous number if that was fixed. The next
/// generation resumes from the same position, keeps the existing executors, and launches or terminates some to match.
pub async fn scale(client: &Client, name: &str, executors: u32) -> Result<(StreamOutcome, Option<u32>)> {
    let driver = &find_driver(client, name).await?;
    let mut spec = driver.spec.clone().unwrap_or_default();
    if drivers::is_terminal(driver) {
        let state = drivers::state_name(driver);
        let remedy = "set `executors.count` in the job file and resume it with `tepui job run`";
        return Err(WorkloadError::conflict(format!("{name} is {state} and has no executors; {remedy}")));
    }
    require!(!is_publish_only(&spec), Conflict, "scale {name}: the job is being stopped");

    let was_elastic = submit::is_elastic(&spec);
    let before = submit::scale(&mut spec, executors).with_context(|| format!("scale {name}"))?;
    let before = if was_elastic { None } else { Some(before) };
    let change = if before == Some(executors) { DriverChange::Unchanged } else { DriverChange::Updated };
    if change.has_effect() {
        match client.update_driver(spec, None).await.context("update the driver") {
            Err(error) if drivers::is_repeated(&error) => {
                return Ok((describe_unchanged(client, name).await?, before));
            }
            result => result?,
        }
    }
    Ok((StreamOutcome::new(driver, change, Vec::new()), before))
}

/// Returns the result of a request whose first attempt has taken effect.
pub(super) async fn describe_unchanged(client: &Client, name: &str) -> Result<StreamOutcome> {
    Ok(StreamOutcome::new(&find_driver(client, name).await?, DriverChange::Unchanged, Vec::new()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_retry_never_returns_the_generation_that_is_being_replaced() {
        for (state, replacing, change, expected) in [
            (DriverState::DriverRunning, None, DriverChange::Updated, 4),
            (DriverState::DriverRunning, Some(true), DriverChange::Unchanged, 4),
            (DriverState::DriverRunning, Some(true), DriverChange::AlreadyStopping, 4),
            (DriverState::DriverQueued, None, DriverChange::Unchanged, 4),
            (DriverState::DriverStaging, None, DriverChange::Unchanged, 3),
            (DriverState::DriverRunning, None, DriverChange::Unchanged, 3),
        ] {
            let driver =
                Driver { state: Some(state as i32), generation: Some(3), replacing, ..Driver::default() };
            assert_eq!(find_first_generation(&driver, change), expected, "{state:?} {replacing:?}");
        }
    }
}
