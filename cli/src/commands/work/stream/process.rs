//! `tepui stream-driver` and `tepui stream-executor`: entry points of a streaming job's processes. The masters'
//! supervisor starts the driver, and the driver starts the executors.

use std::process::ExitCode;

use tepui_streaming::Program;

use crate::logging::LogArgs;

/// Flags of both commands. The job is passed in the environment.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ProcessArgs {
    #[command(flatten)]
    pub(crate) log: LogArgs,
}

/// Runs the driver of a job.
///
/// # Errors
/// Fails if the job fails.
pub(crate) async fn driver() -> anyhow::Result<ExitCode> {
    Ok(ExitCode::from(tepui_streaming::driver_main(&Program::new()).await?))
}

/// Runs an executor of a job.
///
/// # Errors
/// Fails if the executor fails.
pub(crate) async fn executor() -> anyhow::Result<ExitCode> {
    Ok(ExitCode::from(tepui_streaming::executor_main(&Program::new()).await?))
}
