//! Entry point of the executor process. Repeatedly locates the driver, connects and runs its slots, until it is
//! dismissed or has had no driver for too long.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use futures::future::BoxFuture;
use tepui_sdk::backoff::Backoff;
use tepui_sdk::environment::{DRIVER_NAME, MASTERS, parse_masters};
use tepui_sdk::operator::Client;
use tokio::time::Instant;
use tracing::{debug, error, info};

use super::locate::MastersLocator;
use super::receiving;
use super::session::{SessionEnd, Worker};
use super::{DriverLocation, DriverLocator, HighestGeneration};
use crate::language::job::Job;
use crate::runtime::environment;
use crate::runtime::program::Program;
use crate::runtime::python::check_interpreter;
use crate::runtime::python::placement::EXIT_NO_INTERPRETER;
use crate::storage::Disk;
use crate::storage::shared_dirs::{self, SharedDir};

const MIN_RETRY_DELAY: Duration = Duration::from_millis(50);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);
/// After this long without a driver, the executor exits to release its resources.
const ORPHAN_TIMEOUT: Duration = Duration::from_secs(15 * 60);
/// The same for a disposable executor, whose resources may be all that keeps its driver from starting. It is longer
/// than [`SENTINEL_TIMEOUT`].
const DISPOSABLE_ORPHAN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for the driver's sentinel file. Network file systems may show a new file only after some seconds.
const SENTINEL_TIMEOUT: Duration = Duration::from_secs(10);

/// How long an executor keeps running slots after its receiver has failed.
const RECEIVER_FAILURE_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ExecutorExit {
    /// It is no longer needed: the job has finished, or the driver dismissed it.
    Dismissed,
    Orphaned,
    /// On this agent, the path does not lead to the directory that the driver uses.
    DirNotShared(SharedDir),
}

/// Runs the hidden `stream-executor` subcommand of `program`, configured by environment variables. Returns the exit
/// code.
///
/// # Errors
/// If the environment is not that of an executor task.
pub async fn executor_main(program: &Program) -> anyhow::Result<u8> {
    boxed_main(program).await
}

/// Keeps the code in this crate: the body of an `async fn` is compiled again in every crate that awaits it.
#[inline(never)]
fn boxed_main(program: &Program) -> BoxFuture<'_, anyhow::Result<u8>> {
    Box::pin(main_from_environment(program))
}

async fn main_from_environment(program: &Program) -> anyhow::Result<u8> {
    let variable =
        |name: &str| std::env::var(name).with_context(|| format!("environment variable {name} is not set"));
    let job = environment::job().context("read the job")?;
    let job = job.with_functions(program.functions()).context("find the functions that the job calls")?;
    let scope = variable(DRIVER_NAME)?;
    let masters = parse_masters(&variable(MASTERS)?);
    let name = variable("MESOS_TASK_ID")?;
    let sandbox = PathBuf::from(variable("MESOS_SANDBOX")?);

    if let Some(Err(error)) = job.python.as_deref().map(check_interpreter) {
        error!("{error}");
        return Ok(EXIT_NO_INTERPRETER);
    }

    let client = Client::new(masters).context("create the master client")?;
    let mut highest = HighestGeneration::load(&sandbox).context("read the highest generation")?;
    info!(executor = name, job = job.name, generation = highest.get(), "executor starting");

    let locator = MastersLocator::new(client.clone(), &scope);
    let receiving = async {
        let Some(receiver) = job.source.receiver() else { return std::future::pending().await };
        let reason = Box::pin(receiving::run(&job, receiver, &name, client, &locator)).await;
        // Delay the exit: the driver relaunches immediately, and the problem may persist.
        tokio::time::sleep(RECEIVER_FAILURE_DELAY).await;
        reason
    };

    let is_disposable = std::env::var_os(environment::DISPOSABLE).is_some();
    let orphan_timeout = if is_disposable { DISPOSABLE_ORPHAN_TIMEOUT } else { ORPHAN_TIMEOUT };
    let exit = tokio::select! {
        exit = serve_driver(&job, &name, &locator, &mut highest, Disk::DURABLE, orphan_timeout) => exit,
        never = Box::pin(locator.follow_time()) => match never {},
        reason = receiving => {
            let Some(fault) = reason.fault else { return Err(reason.into()) };
            error!("{reason}");
            return Ok(fault as u8);
        }
    };

    info!(?exit, "executor exiting");
    Ok(match exit {
        ExecutorExit::Dismissed => 0,
        ExecutorExit::Orphaned => u8::from(!is_disposable),
        ExecutorExit::DirNotShared(dir) => {
            let agent = std::env::var("MESOS_SLAVE_ID").unwrap_or_default();
            let description = dir.describe(&job);
            error!(
                agent,
                "{description} is not the directory that the driver uses; all agents must share it"
            );
            dir.exit_code()
        }
    })
}

pub(crate) async fn serve_driver(
    job: &Job,
    name: &str,
    locator: &impl DriverLocator,
    highest: &mut HighestGeneration,
    disk: Disk,
    orphan_timeout: Duration,
) -> ExecutorExit {
    let worker = Worker::new(job, name, capacity(job), disk);
    let mut backoff = Backoff::new(MIN_RETRY_DELAY, MAX_RETRY_DELAY);
    let mut last_connected_at = Instant::now();
    let mut missing_since = None;

    while last_connected_at.elapsed() < orphan_timeout {
        match locator.locate().await {
            Ok(DriverLocation::Finished) => return ExecutorExit::Dismissed,
            Ok(DriverLocation::Driver { address, generation, mark }) if generation >= highest.get() => {
                if let Some(dir) = shared_dirs::find_unshared_dir(job, mark.as_deref()).await {
                    let since = *missing_since.get_or_insert_with(Instant::now);
                    if since.elapsed() >= SENTINEL_TIMEOUT {
                        return ExecutorExit::DirNotShared(dir);
                    }
                    debug!(?dir, "the driver's sentinel file is not visible yet");
                    tokio::time::sleep(MAX_RETRY_DELAY).await;
                    continue;
                }
                missing_since = None;

                let mut authenticated = false;
                let end = tokio::select! {
                    end = worker.serve(&address, highest, || authenticated = true) => end,
                    end = Box::pin(worker.wait_for_successor(locator, generation)) => end,
                };
                if authenticated {
                    last_connected_at = Instant::now();
                    backoff.reset();
                }

                match end {
                    // The successor listens already, and waits for its executors.
                    SessionEnd::Replaced(successor) => {
                        info!(address, successor, "driver lost");
                        continue;
                    }
                    SessionEnd::Dismissed(reason) => {
                        info!(reason, "dismissed");
                        return ExecutorExit::Dismissed;
                    }
                    // Log a lost driver at info level. Failed connection attempts are frequent, so use debug level.
                    SessionEnd::Lost(reason) if authenticated => info!(address, reason, "driver lost"),
                    SessionEnd::Lost(reason) => debug!(address, reason, "failed to connect to the driver"),
                }
            }
            Ok(location) => debug!(?location, "no driver yet"),
            Err(error) => debug!(reason = error.to_string(), "failed to read the job's register"),
        }

        tokio::time::sleep(backoff.next(rand::random())).await;
    }
    ExecutorExit::Orphaned
}

/// Returns the number of concurrent slots: one per whole CPU, and at least one.
fn capacity(job: &Job) -> u32 {
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "checked to be between 0 and 1024"
    )]
    let cpus = job.executors.cpus.floor() as u32;
    cpus.max(1)
}
