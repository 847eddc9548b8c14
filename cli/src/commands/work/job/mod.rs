//! `tepui job`: subcommands for services, batch jobs and scheduled jobs.

mod change;
mod file;
mod logs;
mod status;
mod target;
mod wait;

use std::path::PathBuf;
use std::process::ExitCode;

use tepui_jobs_core::Command;

use self::change::ChangeArgs;
use self::target::DriverArgs;
use crate::output::Format;
use crate::watch::WatchFlag;

/// Flags of `tepui job`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui job run web.toml --wait       create or update a job, and wait for the result
  tepui job status web                show its tasks, and why any of them wait
  tepui job endpoints web -o json     list its healthy instances
  tepui job logs web -f")]
pub struct JobArgs {
    #[command(subcommand)]
    command: JobCommand,
}

#[derive(Clone, Debug, clap::Subcommand)]
enum JobCommand {
    /// Create or update a job from a job file. A finished batch job runs again.
    Run {
        /// Job file (TOML).
        file: PathBuf,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Show what `run` would change.
    Plan {
        /// Job file (TOML).
        file: PathBuf,
        #[command(flatten)]
        args: DriverArgs,
    },
    /// Check a job file, and list the next times of its schedule. Contacts no cluster.
    Validate {
        /// Job file (TOML).
        file: PathBuf,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Format::Table)]
        output: Format,
    },
    /// List jobs, or show one with its runs, tasks and events.
    #[command(visible_alias = "list")]
    Status {
        /// Job name.
        name: Option<String>,
        /// Show only the tasks of this index.
        #[arg(long, requires = "name", value_name = "N")]
        index: Option<u32>,
        #[command(flatten)]
        watch: WatchFlag,
        #[command(flatten)]
        args: DriverArgs,
    },
    /// List the hosts and ports of a service's healthy instances.
    Endpoints {
        /// Job name.
        name: String,
        /// List only the port with this name.
        #[arg(long, value_name = "NAME")]
        port: Option<String>,
        #[command(flatten)]
        args: DriverArgs,
    },
    /// Print the output of a job's tasks, prefixing lines with the task ID.
    Logs(logs::JobLogsArgs),
    /// Change the number of instances of a service.
    Scale {
        /// Job name.
        name: String,
        /// Number of instances.
        count: u32,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Return a service to its previous healthy version.
    Rollback {
        /// Job name.
        name: String,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Run the unsuccessful indexes of a batch job's latest run again.
    Rerun {
        /// Job name.
        name: String,
        /// Run only these of them, such as 3,7-9.
        #[arg(long, value_delimiter = ',', value_parser = change::parse_range, value_name = "LIST")]
        index: Vec<std::ops::RangeInclusive<u32>>,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Stop a job's tasks and its schedule.
    Stop {
        /// Job name.
        name: String,
        /// Also delete the job, and its persistent volumes with their data.
        #[arg(long)]
        purge: bool,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Give up an instance's persistent volumes on a removed agent, and start it with empty ones.
    AbandonVolumes {
        /// Job name.
        name: String,
        /// Index of the instance.
        index: u32,
        #[command(flatten)]
        args: ChangeArgs,
    },
    /// Print a job file for a Marathon app, and name the settings that it cannot express. Contacts no cluster.
    Import {
        /// App definition (JSON).
        file: PathBuf,
        /// Output format.
        #[arg(long, short, value_enum, default_value_t = Format::Table)]
        output: Format,
    },
}

/// Runs a subcommand.
///
/// # Errors
/// Returns the subcommand's error, which with `--wait` includes the failure of the job.
pub async fn run(args: JobArgs) -> anyhow::Result<ExitCode> {
    match args.command {
        JobCommand::Run { file, args } => args.run_file(&file).await,
        JobCommand::Plan { file, args } => file::plan(&file, &args).await,
        JobCommand::Validate { file, output } => file::validate(&file, output),
        JobCommand::Import { file, output } => file::import(&file, output),
        JobCommand::Status { name: None, watch, args, .. } => {
            watch.print(args.client.output, &|| Box::pin(status::list(&args))).await.map(drop)
        }
        JobCommand::Status { name: Some(name), index, watch, args } => {
            watch.print(args.client.output, &|| Box::pin(status::show(&name, index, &args))).await.map(drop)
        }
        JobCommand::Endpoints { name, port, args } => {
            status::list_endpoints(&name, port.as_deref(), &args).await
        }
        JobCommand::Logs(args) => logs::run(&args).await,
        JobCommand::Scale { name, count, args } => {
            args.change(&name.clone(), Command::Scale { name, count }).await
        }
        JobCommand::Rollback { name, args } => args.change(&name.clone(), Command::Rollback { name }).await,
        JobCommand::Rerun { name, index, args } => {
            args.change(
                &name.clone(),
                Command::Rerun { name, indexes: index.into_iter().flatten().collect() },
            )
            .await
        }
        JobCommand::AbandonVolumes { name, index, args } => {
            args.change(&name.clone(), Command::AbandonVolumes { name, index }).await
        }
        JobCommand::Stop { name, purge, args } => {
            args.change(&name.clone(), Command::Stop { name, purge }).await
        }
    }?;
    Ok(ExitCode::SUCCESS)
}
