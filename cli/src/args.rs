//! Top-level command-line definition: the subcommands, the shared client flags and the dispatch to each command.
//!
//! Flag names follow Mesos where the meaning is the same. `settings.rs` adds underscore aliases, environment variables
//! and values from the settings file.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, anyhow};
use clap::{Args, Parser, Subcommand};
use tepui_proto::duration::{self, DurationError};
use tepui_sdk::environment::MASTERS;
use tepui_sdk::operator::Client;
use tepui_sdk::{ClientConfig, ContextSelector};

use crate::commands;
use crate::demo::DemoArgs;
use crate::logging::{LogArgs, SERVER_LOG};
use crate::output::Format;

const DURATION_UNITS: &str = "ns, us, ms, s, secs, m, mins, h, hrs, d, days or weeks";
/// A stream's driver or executor has one runtime worker for this many CPUs.
const CPUS_PER_STREAM_WORKER: usize = 4;

const EXAMPLES: &str = "Examples:
  tepui status                 find out what is wrong, why, and what to do
  tepui local                  start a cluster on this host
  tepui run -- echo hello      run one command as a task
  tepui job run web.toml       run a service, a batch job or a stream
  tepui job status             list your jobs and streams
  tepui tasks --output json    list tasks as JSON
  tepui demo                   run a stream through injected failures

Exit codes: 0 success, 1 failure, 2 usage error, 3 no leading master found. `run`, `exec` and `wait` exit
with the exit code of their command.";

/// A Mesos-compatible cluster scheduler: master, agent and client commands in one binary.
#[derive(Debug, Parser)]
#[command(name = "tepui", version, after_help = EXAMPLES, propagate_version = true, max_term_width = 110)]
pub struct Cli {
    /// TOML settings file with one table per command, such as `[master]`. Flags and environment variables override it.
    #[arg(long, global = true, env = "TEPUI_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Show what needs attention in the cluster, why, and what to do.
    Status(commands::inspect::status::StatusArgs),
    /// Take the failure of a job, a stream or a driver off the list of problems.
    Dismiss(commands::inspect::dismiss::DismissArgs),
    /// Run a master.
    Master(Box<commands::servers::master::MasterArgs>),
    /// Run an agent.
    Agent(Box<commands::servers::agent::AgentArgs>),
    /// Run a cluster on this host until Ctrl-C.
    Local(commands::servers::local::LocalArgs),
    /// Run a stream on a local cluster, kill its leader, driver and agent, and verify the output.
    Demo(DemoArgs),
    /// Run one command as a task and stream its output.
    Run(Box<commands::work::run::RunArgs>),
    /// Run and manage services, batch jobs, schedules and streams.
    Job(Box<commands::work::job::JobArgs>),
    /// List, export, import and move the persistent volumes of services.
    Volume(Box<commands::work::volume::VolumeArgs>),
    /// Submit any command, or a stream, as a supervised driver.
    Submit(Box<commands::work::submit::SubmitArgs>),
    /// Write and try streams, and manage their savepoints, executors and dead letters.
    Stream(commands::work::stream::StreamArgs),
    /// Run Apache Spark applications.
    Spark(Box<commands::work::spark::SparkArgs>),
    /// Run Apache Flink applications.
    Flink(Box<commands::work::flink::FlinkArgs>),
    /// List supervised drivers, or show one in detail.
    Drivers(commands::work::drivers::DriversArgs),
    /// Wait for a supervised driver to end, and exit with its result.
    Wait(commands::work::drivers::wait::WaitArgs),
    /// Terminate a supervised driver without restarting it.
    KillDriver(commands::work::drivers::kill::KillDriverArgs),
    /// Terminate a supervised driver and launch its next generation. Does not count toward the restart limit.
    RestartDriver(commands::work::drivers::restart::RestartDriverArgs),
    /// Show a summary of the cluster, or its full state with --output json.
    State(commands::inspect::state::StateArgs),
    /// List agents, or drain, deactivate, reactivate or permanently remove one.
    Agents(commands::admin::agents::AgentsArgs),
    /// Schedule, start and end machine maintenance.
    Maintenance(commands::admin::maintenance::MaintenanceArgs),
    /// List frameworks.
    Frameworks(commands::inspect::frameworks::FrameworksArgs),
    /// Explain why a framework is not receiving offers.
    Explain(commands::inspect::explain::ExplainArgs),
    /// List tasks.
    Tasks(commands::inspect::tasks::TasksArgs),
    /// Show a task with its host, ports, health, problems and status updates.
    Describe(commands::inspect::task::TaskArgs),
    /// Kill a task of any framework. The framework may replace it.
    Kill(commands::inspect::task::TaskArgs),
    /// Show the CPU and memory that tasks use.
    Top(commands::inspect::top::TopArgs),
    /// Show who waits for resources, behind whom and until when.
    Queue(commands::inspect::queue::QueueArgs),
    /// Show the CPU-, memory- and GPU-hours of each role.
    Usage(commands::inspect::usage::UsageArgs),
    /// Print the timeline of cluster events, such as failovers, lost agents and failed tasks.
    Events(commands::inspect::events::EventsArgs),
    /// List roles with their weights, allocations, reservations and quotas.
    Roles(commands::admin::roles::ListArgs),
    /// List, set or remove the guarantees and limits of roles.
    Quota(commands::admin::roles::QuotaArgs),
    /// List or set which roles are preemptible, and their bounds on drivers, registers, files and checkpoints.
    Policy(commands::admin::policy::PolicyArgs),
    /// List or set the weights of roles.
    Weights(commands::admin::roles::WeightsArgs),
    /// List, add or remove reservations of agents' resources.
    Reservations(commands::admin::reservations::ReservationsArgs),
    /// Print the output of a task, a driver or all tasks of a framework.
    Logs(commands::inspect::logs::LogsArgs),
    /// Run a command or a shell in the container of a running task.
    Exec(commands::inspect::exec::ExecArgs),
    /// Attach to the output of a running task, and to its input if it has a terminal.
    Attach(commands::inspect::attach::AttachArgs),
    /// Inspect and manage the masters' Raft cluster: membership, leadership, backup and recovery.
    Raft(commands::admin::raft::RaftArgs),
    /// Manage the client file's contexts: the secure clusters that you use, and your tokens for them.
    Context(commands::access::context::ContextArgs),
    /// Create, list and revoke the tokens of hosts and users.
    Token(Box<commands::access::token::Args>),
    /// Show your identity and check your permissions.
    Auth(commands::access::auth::Args),
    /// Set, list and delete the secrets that tasks can receive.
    Secret(commands::access::secret::Args),
    /// Show the security mode, or secure a running cluster.
    Security(commands::access::security::Args),
    /// Show or rotate the cluster's certificate authority.
    Ca(commands::access::ca::Args),
    /// Check whether this host can run an agent, or check a cluster's network, clocks and disks.
    Doctor(commands::servers::doctor::DoctorArgs),
    /// Inspect the settings of a master or an agent.
    Config(commands::servers::config::ConfigArgs),
    /// Show the builds of this program and of the masters.
    Version(commands::about::VersionArgs),
    /// Print a shell completion script.
    Completions(commands::about::CompletionsArgs),
    /// Write a man page for each command.
    Man(commands::about::ManArgs),
    /// Run the shim of one container (started by the agent).
    #[command(hide = true)]
    Supervise(commands::servers::shim::ShimArgs),
    /// Run the default executor for task groups (started by the agent).
    #[command(hide = true)]
    Executor(commands::servers::executor::ExecutorArgs),
    /// Run the driver of one principal's services and batch jobs (started by the masters' supervisor).
    #[command(hide = true)]
    JobDriver(LogArgs),
    /// Run the driver of a streaming job (started by the masters' supervisor).
    #[command(hide = true)]
    StreamDriver(commands::work::stream::process::ProcessArgs),
    /// Run an executor of a streaming job (started by its driver).
    #[command(hide = true)]
    StreamExecutor(commands::work::stream::process::ProcessArgs),
}

impl Command {
    /// Returns whether the command runs unattended, and so must exit even if its standard error hangs.
    pub(crate) fn is_daemon(&self) -> bool {
        matches!(
            self,
            Self::Master(_)
                | Self::Agent(_)
                | Self::Executor(_)
                | Self::JobDriver(_)
                | Self::StreamDriver(_)
                | Self::StreamExecutor(_)
        )
    }
}

/// Flags shared by all commands that contact a cluster.
#[derive(Clone, Debug, Args)]
#[command(next_help_heading = "Cluster")]
pub struct ClientArgs {
    /// Comma-separated API addresses of the masters. The leader is discovered through any of them [default: those of
    /// the context, or 127.0.0.1:5050].
    #[arg(long, env = MASTERS, value_name = "HOST:PORT,…", value_parser = check_api_addresses)]
    pub masters: Option<String>,
    /// Context of the client file to use, or `none` [default: $TEPUI_CONTEXT, or the current one].
    #[arg(long, value_name = "NAME")]
    pub context: Option<String>,
    /// Client file for secure clusters [default: $TEPUI_CLIENT_FILE, or ~/.config/tepui/client.toml].
    #[arg(long, value_name = "FILE")]
    pub client_file: Option<PathBuf>,
    /// How long to wait for a leading master.
    #[arg(long, default_value = "10secs", value_parser = parse_duration, value_name = "DURATION")]
    pub timeout: Duration,
    /// Output format.
    #[arg(long, short, value_enum, default_value_t = Format::Table)]
    pub output: Format,
    /// The value of `masters` and what it resolved to, so that `tepui context use` cannot redirect a running command.
    #[arg(skip)]
    resolved: OnceLock<Box<(Option<String>, ClientConfig)>>,
    /// The client of a resource route, which replaces the flags, the environment and the client file.
    #[arg(skip)]
    bound: Option<Box<Client>>,
}

impl ClientArgs {
    /// Returns flags that stand for `client`.
    pub(crate) fn bind(client: Client) -> Self {
        Self {
            masters: None,
            context: None,
            client_file: None,
            timeout: client.deadline() - tokio::time::Instant::now(),
            output: Format::Json,
            resolved: OnceLock::new(),
            bound: Some(Box::new(client)),
        }
    }

    /// Resolves the flags, the environment and the client file.
    pub(crate) fn config(&self) -> anyhow::Result<ClientConfig> {
        if let Some(client) = &self.bound {
            return Ok(client.caller().transport().config().clone());
        }
        if let Some(resolved) = self.resolved.get().filter(|resolved| resolved.0 == self.masters) {
            return Ok(resolved.1.clone());
        }

        let mut selector = ContextSelector::default();
        // The selector reads the variable itself, and ranks it below --context.
        let inherited = std::env::var(MASTERS).ok().filter(|masters| !masters.is_empty());
        if self.masters != inherited {
            selector.masters = self.masters.as_deref();
        }
        selector.context = self.context.as_deref();
        selector.client_file = self.client_file.as_deref();

        let config = selector.resolve()?;
        self.resolved.get_or_init(|| Box::new((self.masters.clone(), config.clone())));
        Ok(config)
    }

    /// Returns the masters as a list. It is empty if [`Self::client`] fails.
    pub(crate) fn masters(&self) -> Vec<String> {
        if let Some(client) = &self.bound {
            return client.caller().detector().masters();
        }
        self.config().map(|config| config.masters()).unwrap_or_default()
    }

    /// Creates a client that retries for up to `--timeout` to find a leader.
    pub(crate) fn client(&self) -> anyhow::Result<Client> {
        if let Some(client) = &self.bound {
            return Ok(Client::clone(client));
        }

        let config = self.config()?;
        Ok(Client::with_config(config.masters(), &config)?.retry_timeout(self.timeout))
    }
}

/// Rejects a ZooKeeper URL in `--masters`.
pub(crate) fn check_masters(text: &str) -> anyhow::Result<String> {
    anyhow::ensure!(
        !text.starts_with("zk://"),
        "zk:// is for Mesos clients; list the masters' API addresses"
    );
    Ok(text.to_owned())
}

/// Rejects a client's `--masters` if none of its entries can work.
fn check_api_addresses(text: &str) -> anyhow::Result<String> {
    anyhow::ensure!(
        !text.split(',').all(|entry| entry.contains('=')),
        "ID=HOST:PEER_PORT/API_PORT is the form for `tepui master`; list API addresses, HOST:PORT"
    );
    anyhow::ensure!(
        !text.split(',').all(|entry| entry.matches(':').count() > 1 && !entry.contains(['[', '/', '@'])),
        "an IPv6 address needs brackets, as in [::1]:5050"
    );
    check_masters(text)
}

/// Parses a duration, such as `10s`, `10secs` or `1h30m`.
pub(crate) fn parse_duration(text: &str) -> anyhow::Result<Duration> {
    duration::parse_human(text).map_err(|error| {
        let cause = match error {
            DurationError::Range(_) => "is out of range".to_owned(),
            DurationError::Unit(_) => format!("has a missing or unknown unit; use {DURATION_UNITS}"),
            DurationError::Number(_) => "is not a number followed by a unit".to_owned(),
        };
        anyhow!("'{text}' {cause}; expected a duration such as 10secs, 500ms or 5mins")
    })
}

/// Parses a size, such as `512`, `100MB` or `2GiB`.
pub(crate) fn parse_bytes(text: &str) -> anyhow::Result<u64> {
    Ok(tepui_proto::size::parse(text)?)
}

/// Like [`parse_bytes`], for a size in memory.
pub(crate) fn parse_bytes_usize(text: &str) -> anyhow::Result<usize> {
    Ok(parse_bytes(text)?.try_into()?)
}

pub(crate) fn dispatch(cli: Cli) -> anyhow::Result<ExitCode> {
    // A busy host runs one shim per task, so the shim saves memory by not starting a runtime.
    if let Command::Supervise(args) = cli.command {
        return Ok(commands::servers::shim::run(args));
    }

    tepui_sdk::transport::install_crypto();
    let mut runtime = if matches!(cli.command, Command::JobDriver(_)) {
        // It is one event loop, and a worker thread would be woken for every request and event.
        tokio::runtime::Builder::new_current_thread()
    } else {
        tokio::runtime::Builder::new_multi_thread()
    };
    if matches!(cli.command, Command::Executor(_)) {
        // It lives as long as its tasks and is mostly idle.
        runtime.worker_threads(1);
    }
    if matches!(cli.command, Command::StreamDriver(_) | Command::StreamExecutor(_)) {
        // They compute on blocking threads, and a second worker is woken for every message. Only a large host has the
        // CPUs to gain from more workers, for a receiver's HTTP and TLS.
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        runtime.worker_threads(cpus.div_ceil(CPUS_PER_STREAM_WORKER));
    }
    if matches!(cli.command, Command::Agent(_)) {
        // Blocking threads are used in rotation, so with tokio's default keep-alive of ten seconds none would ever exit
        // on a busy agent, and every burst would grow the pool permanently.
        runtime.thread_keep_alive(Duration::from_millis(50));
    }

    let runtime = runtime.enable_all().build().context("start the async runtime")?;
    let result = runtime.block_on(run_command(cli.command, cli.config));
    // Blocking calls, such as a read of standard input, may never return.
    runtime.shutdown_timeout(Duration::from_secs(1));
    result
}

async fn run_command(command: Command, config: Option<PathBuf>) -> anyhow::Result<ExitCode> {
    let verbosity = match &command {
        Command::Master(args) => args.log.start(SERVER_LOG)?,
        Command::Agent(args) => args.log.start(SERVER_LOG)?,
        Command::StreamDriver(args) | Command::StreamExecutor(args) => {
            args.log.start(tepui_streaming::DEFAULT_LOG_FILTER)?
        }
        Command::JobDriver(log) => log.start("info")?,
        _ => LogArgs { log: std::env::var("TEPUI_LOG").ok(), ..LogArgs::default() }.start("warn")?,
    };
    match command {
        Command::Master(args) => Box::pin(commands::servers::master::run(*args, verbosity)).await,
        Command::Agent(args) => Box::pin(commands::servers::agent::run(*args, verbosity)).await,
        Command::Local(args) => Box::pin(commands::servers::local::run(args)).await,
        Command::Demo(args) => Box::pin(crate::demo::run(args)).await,
        Command::Run(args) => Box::pin(commands::work::run::run(*args)).await,
        Command::Job(args) => Box::pin(commands::work::job::run(*args)).await,
        Command::Volume(args) => Box::pin(commands::work::volume::run(*args)).await,
        Command::JobDriver(_) => Box::pin(tepui_jobs::driver::run()).await.map(|()| ExitCode::SUCCESS),
        Command::Submit(args) => Box::pin(commands::work::submit::run(*args)).await,
        Command::Drivers(args) => Box::pin(commands::work::drivers::run(args)).await,
        Command::Wait(args) => Box::pin(commands::work::drivers::wait::run(args)).await,
        Command::Stream(args) => Box::pin(commands::work::stream::run(args)).await,
        Command::Spark(args) => Box::pin(commands::work::spark::run(*args)).await,
        Command::Flink(args) => Box::pin(commands::work::flink::run(*args)).await,
        Command::KillDriver(args) => Box::pin(commands::work::drivers::kill::run(args)).await,
        Command::RestartDriver(args) => Box::pin(commands::work::drivers::restart::run(args)).await,
        Command::State(args) => Box::pin(commands::inspect::state::run(args)).await,
        Command::Agents(args) => Box::pin(commands::admin::agents::run(args)).await,
        Command::Maintenance(args) => Box::pin(commands::admin::maintenance::run(args)).await,
        Command::Frameworks(args) => Box::pin(commands::inspect::frameworks::run(args)).await,
        Command::Explain(args) => Box::pin(commands::inspect::explain::run(args)).await,
        Command::Tasks(args) => Box::pin(commands::inspect::tasks::run(args)).await,
        Command::Logs(args) => Box::pin(commands::inspect::logs::run(args)).await,
        Command::Exec(args) => Box::pin(commands::inspect::exec::run(args)).await,
        Command::Attach(args) => Box::pin(commands::inspect::attach::run(args)).await,
        Command::Raft(args) => Box::pin(commands::admin::raft::run(args)).await,
        Command::Context(args) => Box::pin(commands::access::context::run(args)).await,
        Command::Token(args) => Box::pin(commands::access::token::run(*args)).await,
        Command::Auth(args) => Box::pin(commands::access::auth::run(args)).await,
        Command::Secret(args) => Box::pin(commands::access::secret::run(args)).await,
        Command::Security(args) => Box::pin(commands::access::security::run(args)).await,
        Command::Ca(args) => Box::pin(commands::access::ca::run(args)).await,
        Command::Status(args) => Box::pin(commands::inspect::status::run(args)).await,
        Command::Dismiss(args) => Box::pin(commands::inspect::dismiss::run(args)).await,
        Command::Describe(args) => Box::pin(commands::inspect::task::describe(args)).await,
        Command::Kill(args) => Box::pin(commands::inspect::task::kill(args)).await,
        Command::Events(args) => Box::pin(commands::inspect::events::run(args)).await,
        Command::Quota(args) => Box::pin(commands::admin::roles::run_quota(args)).await,
        Command::Policy(args) => Box::pin(commands::admin::policy::run(args)).await,
        Command::Weights(args) => Box::pin(commands::admin::roles::run_weights(args)).await,
        Command::Reservations(args) => Box::pin(commands::admin::reservations::run(args)).await,
        Command::Version(args) => Box::pin(commands::about::print_versions(args)).await,
        Command::Roles(args) => {
            Box::pin(commands::admin::roles::list(&args, commands::admin::roles::Listing::Roles)).await
        }
        Command::Completions(args) => commands::about::print_completions(&args),
        Command::Man(args) => commands::about::write_man_pages(&args),
        Command::Top(args) => Box::pin(commands::inspect::top::run(args)).await,
        Command::Queue(args) => Box::pin(commands::inspect::queue::run(args)).await,
        Command::Usage(args) => Box::pin(commands::inspect::usage::run(args)).await,
        Command::Doctor(args) => Box::pin(commands::servers::doctor::run(args)).await,
        Command::Config(args) => commands::servers::config::run(args, config),
        Command::Supervise(args) => Ok(commands::servers::shim::run(args)),
        Command::Executor(_) => Box::pin(commands::servers::executor::run()).await,
        Command::StreamDriver(_) => Box::pin(commands::work::stream::process::driver()).await,
        Command::StreamExecutor(_) => Box::pin(commands::work::stream::process::executor()).await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_take_the_units_of_mesos_and_of_job_files() {
        for (texts, ms) in [
            (["250ms", "0.25s", "250000us"], 250),
            (["10s", "10secs", " 10 s "], 10_000),
            (["5m", "5min", "5mins"], 300_000),
            (["1.5h", "1.5hrs", "1h30m"], 5_400_000),
            (["7d", "7days", "1weeks"], 604_800_000),
        ] {
            assert_eq!(
                texts.map(|text| parse_duration(text).unwrap()),
                [Duration::from_millis(ms); 3],
                "{texts:?}"
            );
        }
    }

    #[test]
    fn an_invalid_duration_is_rejected_with_its_cause() {
        for (text, expected) in [
            ("10", "'10' has a missing or unknown unit; use ns, us, ms, s, "),
            ("10M", "'10M' has a missing or unknown unit"),
            ("10µs", "'10µs' has a missing or unknown unit"),
            ("1h30", "'1h30' has a missing or unknown unit"),
            ("s", "'s' is not a number followed by a unit"),
            ("", "'' is not a number followed by a unit"),
            ("-1s", "'-1s' is out of range"),
            ("999999d", "'999999d' is out of range"),
        ] {
            let error = parse_duration(text).unwrap_err().to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn bytes_have_units() {
        assert_eq!(["7", "2GB", "64KB"].map(|text| parse_bytes(text).unwrap()), [7, 2 << 30, 65_536]);
        for bad in ["", "GB", "1.5B", "2 XB", "-1B", "99999999TB"] {
            assert!(parse_bytes(bad).is_err(), "{bad}");
        }
    }
}
