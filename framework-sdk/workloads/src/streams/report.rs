//! The progress of a stream, read from its registers.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use tepui_proto::restarts;
use tepui_proto::stream_scaling::SCALING_KEY;
use tepui_proto::stream_status::{
    AwaitedTarget, HISTORY_KEY, LAGS_KEY, REGISTER_KEY, StallNote, WAITING_KEY,
};
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::tepui::operator::{Driver, DriverState};
use tepui_std_ext::clock::unix_time_ms;
use tepui_streaming::checkpoint;
use tepui_streaming::receiver::{RECEIVERS_KEY, ReceiverAddress, list_receivers};
use tepui_streaming::submit::is_publish_only;

use super::summary::StreamSummary;
use crate::api;
use crate::drivers::{self, is_caught_up};
use crate::error::{Context, ErrorKind, Result};

pub const DEFAULT_BATCHES: usize = 15;
const PURGE_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The state and the progress of a stream.
#[derive(Serialize)]
pub struct StreamReport {
    pub name: String,
    pub state: &'static str,
    #[serde(skip)]
    pub is_stopped: bool,
    #[serde(skip)]
    pub is_caught_up: bool,
    pub generation: u64,
    pub restarts: u32,
    /// Number of restarts among the last 50 launches, by how the previous launch ended.
    pub restarts_by_cause: BTreeMap<String, u64>,
    /// What the stream is currently stalled on, and why.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waits_for: Option<String>,
    /// Where senders reach the live receivers.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub receivers: Vec<ReceiverAddress>,
    #[serde(flatten)]
    pub summary: StreamSummary,
}

pub async fn fetch_stream(client: &Client, driver: &Driver) -> Result<StreamReport> {
    let name = driver.spec.as_ref().map(|spec| spec.name().to_owned()).unwrap_or_default();
    let mut warning = None;
    let status = warn_if_unreadable(read_register(client, &name, REGISTER_KEY).await, &mut warning)?;
    let mut summary = StreamSummary::new(&status, unix_time_ms());

    // A leader that is too busy for its view must not end the waits for a healthy stream.
    let stall = Box::pin(fetch_stall(client, driver)).await;
    let waits_for =
        warn_if_unreadable(stall.map_err(|error| error.with_kind(ErrorKind::Other)), &mut warning)?;
    let receivers = warn_if_unreadable(fetch_receivers(client, &name, driver).await, &mut warning)?;
    summary.warning = summary.warning.or(warning);

    Ok(StreamReport {
        state: if is_caught_up(driver) { "CAUGHT_UP" } else { drivers::state_name(driver) },
        is_stopped: is_stopped(driver),
        is_caught_up: is_caught_up(driver),
        generation: driver.generation(),
        restarts: driver.restarts(),
        restarts_by_cause: restarts::by_cause(&driver.attempts),
        waits_for,
        receivers,
        summary,
        name,
    })
}

/// Turns an unreadable response into a warning, because one stream's register must not hide the status of all others.
fn warn_if_unreadable<T: Default>(result: Result<T>, warning: &mut Option<String>) -> Result<T> {
    match result {
        Err(error) if error.kind == ErrorKind::Other => {
            warning.get_or_insert_with(|| format!("its status is incomplete: {}", error.describe()));
            Ok(T::default())
        }
        result => result,
    }
}

/// Returns the report of a stream with at least this many recent batches, if it has them.
pub async fn fetch_with_batches(client: &Client, driver: &Driver, batches: usize) -> Result<StreamReport> {
    let mut stream = fetch_stream(client, driver).await?;

    // Masters before 0.5.0 show this register only to those who may read all of them.
    let scaling = match read_register(client, &stream.name, SCALING_KEY).await {
        Err(error) if error.kind == ErrorKind::Rejected(403) => Ok(Default::default()),
        scaling => scaling,
    };
    stream.summary.scaling = warn_if_unreadable(scaling, &mut stream.summary.warning)?;

    if batches > stream.summary.batches.len() {
        // Jobs run by other builds, and newly started jobs, have no history.
        let warning = &mut stream.summary.warning;
        let history = warn_if_unreadable(read_register(client, &stream.name, HISTORY_KEY).await, warning)?;
        let lags = warn_if_unreadable(read_register(client, &stream.name, LAGS_KEY).await, warning)?;
        stream.summary.add_history(&history, &lags);
    }
    Ok(stream)
}

/// Returns what a running stream is stalled on: by its own report, or else as the leader sees it.
pub async fn fetch_stall(client: &Client, driver: &Driver) -> Result<Option<String>> {
    let Some(spec) = &driver.spec else { return Ok(None) };
    if driver.state() != DriverState::DriverRunning {
        return Ok(None);
    }

    let note: StallNote = read_register(client, spec.name(), WAITING_KEY).await?;
    if let Some(reason) = note.current_reason(driver.state(), driver.generation()) {
        let holder = Box::pin(describe_holder(client, spec.name())).await?;
        return Ok(Some(holder.unwrap_or_else(|| reason.to_owned())));
    }

    let problems = api::list_problems(client, &[("kind", "stream"), ("id", spec.name())]).await?;
    Ok(problems.into_iter().find_map(|problem| problem.waiting_for))
}

/// Returns the stage that holds up a stalled sender, if the leader has found one that the user may view.
async fn describe_holder(client: &Client, name: &str) -> Result<Option<String>> {
    let awaited: AwaitedTarget = read_register(client, name, WAITING_KEY).await?;
    if awaited.target.is_none() {
        return Ok(None);
    }

    // The problem of that stage is related to its senders.
    let problems = api::list_problems(client, &[("kind", "stream"), ("id", name)]).await?;
    let holder = problems.into_iter().find(|problem| {
        ["stream", "driver"].contains(&problem.object.kind.as_str()) && problem.object.id != name
    });
    Ok(holder
        .map(|problem| format!("stream {}, which holds up the chain. {}", problem.object.id, problem.why)))
}

pub fn is_stopped(driver: &Driver) -> bool {
    driver.state() == DriverState::DriverFinished && driver.spec.as_ref().is_some_and(is_publish_only)
}

/// Says how a stopped stream runs again.
pub async fn describe_resumption(client: &Client, name: &str) -> String {
    let lookup = Box::pin(checkpoint::is_purged(client, name));
    match tokio::time::timeout(PURGE_LOOKUP_TIMEOUT, lookup).await {
        Ok(Ok(true)) => {
            format!("its checkpoint was purged, and `tepui kill-driver {name} --remove` frees its name")
        }
        Ok(Ok(false)) => "`tepui job run FILE` resumes it".to_owned(),
        // Only its owner may read the checkpoint.
        _ => "`tepui job run FILE` resumes it, unless it was purged".to_owned(),
    }
}

/// Reads a register. One that is missing reads as the default.
pub(super) async fn read_register<T: DeserializeOwned + Default>(
    client: &Client,
    job: &str,
    key: &str,
) -> Result<T> {
    let found =
        client.state_get(job, key).await.with_context(|| format!("read the job's register `{key}`"))?;
    if found.value().is_empty() {
        return Ok(T::default());
    }
    serde_json::from_slice(found.value()).with_context(|| format!("decode the job's register `{key}`"))
}

async fn fetch_receivers(client: &Client, job: &str, driver: &Driver) -> Result<Vec<ReceiverAddress>> {
    if drivers::is_terminal(driver) || driver.registers.iter().all(|register| register.key() != RECEIVERS_KEY)
    {
        return Ok(Vec::new());
    }

    match client.state_get(job, RECEIVERS_KEY).await {
        // Masters before 0.3.0 show this register only to clients that may manage the job.
        Err(OperatorError::Call(CallError::Refused { status: 403, .. })) => Ok(Vec::new()),
        found => list_receivers(found.context("read the job's receivers")?.value())
            .context("decode the job's receivers"),
    }
}
