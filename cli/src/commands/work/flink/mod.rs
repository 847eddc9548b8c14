//! `tepui flink`: runs Apache Flink applications, each with its JobManager as a supervised driver. The Java side is in
//! `framework-sdk/jvm/flink`.
//!
//! ```text
//! submit     the launch plan and the driver
//! script     splitting a SQL file into statements
//! settings   validation of settings and storage locations
//! job        the JobManager's record, and requests to it
//! manage     status, scale and stop
//! ```

mod job;
mod manage;
mod script;
mod settings;
mod submit;

use std::path::Path;
use std::process::ExitCode;

use crate::jvm::{Engine, Installation};

const FLINK: Engine = Engine {
    name: "flink",
    title: "Flink",
    home_variable: "FLINK_HOME",
    python_module: "pyflink",
    python_package: "apache-flink",
    jars_dir: "lib",
    version_jar: "flink-dist",
    java_release: 11,
};

/// Flags of `tepui flink`.
#[derive(Clone, Debug, clap::Args)]
pub struct FlinkArgs {
    #[command(subcommand)]
    command: FlinkCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum FlinkCommand {
    /// Run a jar or a SQL script, with a supervised JobManager that launches its TaskManagers.
    #[command(alias = "run")]
    Submit(Box<submit::SubmitArgs>),
    /// Show a job's state, its latest checkpoint or savepoint, and why it failed.
    Status(manage::StatusArgs),
    /// Change the number of TaskManagers of a job, and with it the parallelism.
    Scale(manage::ScaleArgs),
    /// Stop a job with a savepoint, and print the savepoint's path.
    Stop(manage::StopArgs),
}

/// Runs a subcommand.
///
/// # Errors
/// Returns the subcommand's error.
pub async fn run(args: FlinkArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        FlinkCommand::Submit(args) => Box::pin(submit::run(*args)).await,
        FlinkCommand::Status(args) => Box::pin(manage::show_status(args)).await,
        FlinkCommand::Scale(args) => Box::pin(manage::scale(args)).await,
        FlinkCommand::Stop(args) => Box::pin(manage::stop(args)).await,
    }
}

/// Finds Flink and checks its version: the plugin uses internal classes, which change with each minor release.
pub(crate) fn locate(flag: Option<&Path>) -> anyhow::Result<Installation> {
    let installation = FLINK.locate(flag)?;
    anyhow::ensure!(
        (installation.major, installation.minor) == (2, 3),
        "{} has Flink {}, but only 2.3 is supported; name such an installation with --flink-home",
        installation.home.display(),
        installation.version
    );
    Ok(installation)
}
