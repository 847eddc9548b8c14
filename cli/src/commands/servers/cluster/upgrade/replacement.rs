//! The replacement of one driver and its executors.
//!
//! A stream's new driver starts each executor's successor beside it. Where there is no room for both, the driver
//! leaves the old one. This command then kills it, because it can see whether the agent will take another.

use std::time::Duration;

use anyhow::{Context, bail};
use tepui_proto::release::Release;
use tepui_proto::upgrade::{DriverKind, OutdatedExecutor, ReplacementObstacle, UpgradeReport};
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::{Client, OperatorError};
use tepui_sdk::tepui::operator::{Driver, DriverState};
use tepui_workloads::drivers::{fetch_driver, framework_id, is_terminal, state_name};
use tokio::time::{Instant, sleep};

use super::POLL_INTERVAL;
use super::drivers::{OutdatedDriver, list_releases, read_report};
use crate::commands::admin::roles::find_exceeded_quota;
use crate::{api, output};

/// How long the driver, or any one of its executors, may take.
const STEP_TIMEOUT: Duration = Duration::from_secs(120);

/// A part of the driver's work stays as it was, for a reason that says nothing against the new release.
#[derive(Debug, thiserror::Error)]
#[error("{name} was not replaced, because {reason}")]
pub(super) struct Skipped {
    name: String,
    reason: String,
}

/// How far a restarted driver has come.
enum Progress {
    Starting,
    Replacing { report: UpgradeReport, driver: Box<Driver> },
    Done,
}

/// Restarts a driver if it needs that, and returns once it and its executors run this release, or it has finished.
pub(super) async fn replace(client: &Client, outdated: &OutdatedDriver) -> anyhow::Result<()> {
    let name = &outdated.name;
    let Some(old) = fetch_driver(client, name).await?.filter(|driver| !is_terminal(driver)) else {
        return Ok(());
    };

    let skip = |reason: String| Skipped { name: name.clone(), reason };
    if !matches!(old.state(), DriverState::DriverRunning | DriverState::DriverStaging) {
        bail!(skip(format!("its driver is {}; `tepui status` has the cause", state_name(&old))));
    }

    let mut first_generation = old.generation();
    if outdated.needs_restart {
        if let Some(role) = find_exceeded_quota(client, find_role(&old)).await? {
            bail!(skip(describe_quota(&role)));
        }

        first_generation += 1;
        match client.restart_driver(name, None).await {
            Err(error @ OperatorError::Call(CallError::Refused { status: 400..500, .. })) => {
                bail!(skip(format!("its restart was refused: {error}")));
            }
            result => result.with_context(|| format!("restart the driver {name}"))?,
        }
    }

    let mut deadline = Instant::now() + STEP_TIMEOUT;
    let mut remaining = Vec::new();
    let mut killed = None;
    loop {
        let step = match read_progress(client, name, first_generation).await? {
            Progress::Done => return Ok(()),
            Progress::Starting => "its driver has not started with the new release",
            Progress::Replacing { report, driver } => {
                let tasks = Vec::from_iter(report.outdated.iter().map(|executor| executor.task_id.clone()));
                if tasks != remaining {
                    deadline = Instant::now() + STEP_TIMEOUT;
                    remaining = tasks;
                }

                let awaits_exit = killed.as_ref().is_some_and(|task| remaining.contains(task));
                let has_given_up =
                    !report.is_pending && report.outdated.iter().all(|executor| executor.obstacle.is_some());
                if has_given_up && !awaits_exit {
                    killed = Some(kill_one_without_room(client, &driver, &report.outdated).await?);
                }
                "not all of its executors work"
            }
        };

        if Instant::now() >= deadline {
            bail!("{name}: {step} after {} s; see `tepui status`", STEP_TIMEOUT.as_secs());
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn read_progress(client: &Client, name: &str, first_generation: u64) -> anyhow::Result<Progress> {
    let Some(driver) = fetch_driver(client, name).await? else { return Ok(Progress::Done) };
    if driver.state() == DriverState::DriverFailed {
        bail!(describe_failure(name, &driver));
    }
    if is_terminal(&driver) {
        return Ok(Progress::Done);
    }
    if driver.generation() < first_generation || driver.state() != DriverState::DriverRunning {
        return Ok(Progress::Starting);
    }

    let release = list_releases(client).await?.remove(framework_id(&driver)).flatten();
    if release < Some(Release::current()) {
        return Ok(Progress::Starting);
    }
    if driver.spec.as_ref().map(DriverKind::of) != Some(DriverKind::Stream) {
        return Ok(Progress::Done);
    }

    let report = read_report(client, name).await?;
    Ok(if report.generation != driver.generation() {
        Progress::Starting
    } else if report.is_finished() {
        Progress::Done
    } else {
        Progress::Replacing { report, driver: Box::new(driver) }
    })
}

/// Kills an executor whose successor had no room, and returns its task ID. Fails if none of them can be relaunched.
async fn kill_one_without_room(
    client: &Client,
    driver: &Driver,
    executors: &[OutdatedExecutor],
) -> anyhow::Result<String> {
    let agents = client.get_agents().await.context("list the agents")?.agents;
    let exceeded = find_exceeded_quota(client, find_role(driver)).await?;

    let mut remaining = None;
    for executor in executors {
        let task = executor.task_id.clone();
        let agent = agents.iter().find(|agent| {
            agent.agent_info.as_ref().and_then(|info| info.id.as_ref()?.value.as_ref())
                == Some(&executor.agent_id)
        });
        let host =
            agent.and_then(|agent| agent.agent_info.as_ref()).map_or(&*executor.agent_id, api::name_host);
        let takes_tasks = agent.is_some_and(|agent| agent.active() && !agent.deactivated());

        let reason = match executor.obstacle {
            Some(ReplacementObstacle::NoRoom) if let Some(role) = &exceeded => describe_quota(role),
            Some(ReplacementObstacle::NoRoom) if takes_tasks => {
                output::print_status(&format!(
                    "  stopping {task} first: {host} or the quota has no room beside it"
                ));
                api::kill_task(client, framework_id(driver), &task)
                    .await
                    .with_context(|| format!("kill {task}"))?;
                return Ok(task);
            }
            Some(ReplacementObstacle::NoRoom) => {
                format!("agent {host} takes no tasks; reactivate it, or let its drain finish")
            }
            Some(ReplacementObstacle::OthersDown) => "another executor stopped working meanwhile".to_owned(),
            Some(ReplacementObstacle::OutdatedAgent) => {
                format!("agent {host} launches an older executable; install the package there")
            }
            _ => format!(
                "its successor on {host} failed repeatedly; see `tepui tasks --all` and the log of the driver"
            ),
        };
        remaining.get_or_insert(Skipped { name: task, reason });
    }
    Err(remaining.context("the driver reports no executor")?.into())
}

/// Fails if one of these drivers has failed since its replacement, for example while it loaded its state.
pub(super) async fn ensure_running(client: &Client, names: &[&str]) -> anyhow::Result<()> {
    for driver in client.get_drivers(None).await.context("list the drivers")? {
        let name = driver.spec.as_ref().map_or("", |spec| spec.name());
        let has_failed = matches!(driver.state(), DriverState::DriverFailed | DriverState::DriverBackoff);
        if has_failed && names.contains(&name) {
            bail!("{}; fix that and repeat the command", describe_failure(name, &driver));
        }
    }
    Ok(())
}

fn describe_failure(name: &str, driver: &Driver) -> String {
    format!("{name} has failed since its restart ({}); `tepui status` has the cause", driver.message())
}

fn find_role(driver: &Driver) -> &str {
    driver.spec.as_ref().map_or("", |spec| spec.role())
}

fn describe_quota(role: &str) -> String {
    format!("role {role} exceeds its quota, which would keep it from starting again; raise the limit")
}
