//! `tepui flink status`, `scale`, `savepoint` and `stop`. The JobManager commits a request before it responds, so that
//! its successor completes it.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::Serialize;
use serde_json::{Value, json};
use tepui_sdk::operator::Client;
use tepui_sdk::v1::TaskState;
use tepui_std_ext::text::format_count;

use super::job::{FlinkJob, JobRecord, RunState};
use super::settings::parse_location;
use crate::args::{ClientArgs, parse_duration};
use crate::commands::work::jvm::web_ui_url;
use crate::output;

pub(super) const MAX_TASK_MANAGERS: i64 = 10_000;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Flags of `tepui flink status`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui flink status orders")]
pub(super) struct StatusArgs {
    /// Driver name.
    name: String,
    #[command(flatten)]
    client: ClientArgs,
}

/// Flags of `tepui flink scale`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui flink scale orders 4

The number survives restarts of the JobManager. The next submit overrides it.")]
pub(super) struct ScaleArgs {
    /// Driver name.
    name: String,
    /// New number of TaskManagers.
    #[arg(value_parser = clap::value_parser!(u32).range(1..=MAX_TASK_MANAGERS))]
    task_managers: u32,
    /// Maximum time to wait for a JobManager that is starting.
    #[arg(long, default_value = "2mins", value_parser = parse_duration, value_name = "DURATION")]
    wait: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

/// Flags of `tepui flink savepoint`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui flink savepoint orders
  tepui flink savepoint orders s3://state/savepoints --type native

The job keeps running, and still recovers from its checkpoints. Use the savepoint with --from-savepoint.")]
pub(super) struct SavepointArgs {
    /// Driver name.
    name: String,
    /// Shared directory or URI below which to write the savepoint [default: execution.checkpointing.savepoint-dir, or
    /// NAME/savepoints in the job's --storage-dir].
    #[arg(value_parser = parse_location, value_name = "DIR")]
    directory: Option<String>,
    /// Format of the savepoint: one that all state backends read, or the faster one of the job's backend.
    #[arg(long = "type", value_parser = ["canonical", "native"], default_value = "canonical", value_name = "TYPE")]
    format: String,
    /// Maximum time to wait for the savepoint. An accepted request remains in effect afterwards.
    #[arg(long, default_value = "15mins", value_parser = parse_duration, value_name = "DURATION")]
    wait: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

/// Flags of `tepui flink stop`.
#[derive(Clone, Debug, clap::Args)]
#[command(after_help = "Examples:
  tepui flink stop orders
  tepui flink stop orders --savepoint-dir /shared/savepoints

`tepui flink submit` with the same name resumes from the savepoint.")]
pub(super) struct StopArgs {
    /// Driver name.
    name: String,
    /// Shared directory or URI below which to write the savepoint [default: NAME/savepoints in the job's
    /// --storage-dir].
    #[arg(short = 'p', long, alias = "savepointPath", value_parser = parse_location, value_name = "DIR")]
    savepoint_dir: Option<String>,
    /// Fire all event-time timers and windows first. Only for a job that will not be resumed.
    #[arg(short, long)]
    drain: bool,
    /// Maximum time to wait for the job to stop. An accepted request remains in effect afterwards.
    #[arg(long, default_value = "15mins", value_parser = parse_duration, value_name = "DURATION")]
    wait: Duration,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Default, Serialize)]
struct JobStatus {
    state: String,
    task_managers: Option<u32>,
    running_task_managers: usize,
    checkpoint: Option<String>,
    savepoint: Option<String>,
    web_ui_url: Option<String>,
    warning: Option<String>,
    cause: Option<String>,
}

impl JobStatus {
    fn render(&self) -> String {
        let rows = [
            ("state", &Some(self.state.clone())),
            (
                "TaskManagers",
                &self.task_managers.map(|count| format!("{} of {count} running", self.running_task_managers)),
            ),
            ("checkpoint", &self.checkpoint),
            ("savepoint", &self.savepoint),
            ("web UI", &self.web_ui_url),
            ("warning", &self.warning),
            ("cause", &self.cause),
        ];
        let lines = rows.iter().filter_map(|(title, value)| {
            Some(format!("{title:14}{}\n", value.as_ref()?.replace('\n', &format!("\n{:14}", ""))))
        });
        // A cause can quote the job's input.
        lines.collect::<String>().replace(|character: char| character.is_control() && character != '\n', " ")
    }
}

pub(super) async fn show_status(args: StatusArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let job = FlinkJob::find(&client, &args.name).await?;
    let mut status = JobStatus {
        state: job.state_name(),
        web_ui_url: web_ui_url(&client, &job.driver).await?,
        ..JobStatus::default()
    };

    let advice = job.find_advice();
    let is_active = !job.has_ended();
    let task_managers = if is_active { job.list_task_managers(&client).await? } else { Vec::new() };
    status.running_task_managers =
        task_managers.iter().filter(|state| **state == TaskState::TaskRunning).count();

    if let Some(record) = job.record {
        status.checkpoint = record.find_checkpoint(&client, &args.name).await?;
        status.task_managers = is_active.then_some(record.task_managers);
        let shortage = if is_active { record.describe_shortage(task_managers.len()) } else { None };
        let warnings: Vec<String> = record.warning.into_iter().chain(shortage).collect();
        status.warning = (!warnings.is_empty()).then(|| warnings.join("\n"));
        status.savepoint = record.last_savepoint;
        status.cause = record.cause;
    } else if !is_active && let Some(earlier) = JobRecord::read(&client, &args.name).await? {
        // This submission never started, so the next one resumes the one before.
        status.checkpoint = earlier.find_checkpoint(&client, &args.name).await?;
    }
    if status.state == "FAILED" && status.cause.is_none() {
        let advice = advice.map_or_else(|| format!("see `tepui logs {} --stderr`", args.name), str::to_owned);
        status.cause = Some(format!("{}; {advice}", job.driver.message()));
    }

    output::print(args.client.output, &status, || status.render())?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn scale(args: ScaleArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = args.name.as_str();
    let count = args.task_managers;
    let job = deliver(&client, name, json!({ "task_managers": count }), args.wait).await;
    let job = job.with_context(|| format!("scale {name}"))?;
    anyhow::ensure!(!job.has_ended(), "{name} is {}; submit it again with --task-managers", job.state_name());

    output::print_status(&format!("scaling {name} to {}", format_count(count, "TaskManager")));
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn take_savepoint(args: SavepointArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = args.name.as_str();
    let start = Instant::now();

    // The ID makes a repeated request harmless.
    let id = uuid::Uuid::new_v4().simple().to_string();
    let mut request = json!({ "savepoint": { "id": id, "format": args.format } });
    if let Some(directory) = args.directory {
        request["savepoint"]["directory"] = directory.into();
    }
    deliver(&client, name, request, args.wait)
        .await
        .with_context(|| format!("take a savepoint of {name}"))?;

    let savepoint = loop {
        let job = FlinkJob::find(&client, name).await?;
        let request = job.record.as_ref().and_then(|record| record.savepoints.as_ref()?.get(&id));
        if let Some(location) = request.and_then(|request| request.location.clone()) {
            break location;
        }
        if let Some(error) = request.and_then(|request| request.error.as_ref()) {
            anyhow::bail!("the savepoint of {name} failed: {}", error.replace(char::is_control, " "));
        }

        anyhow::ensure!(!job.has_ended(), "{name} is {}, so it takes no savepoint", job.state_name());
        anyhow::ensure!(
            request.is_some(),
            "{name} began a new run before the savepoint; ask for another one"
        );
        anyhow::ensure!(
            start.elapsed() < args.wait,
            "{name} has no savepoint yet, and will take it once all its tasks run; see `tepui flink status {name}`"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    output::print(args.client.output, &json!({ "savepoint": savepoint }), || format!("{savepoint}\n"))?;
    Ok(ExitCode::SUCCESS)
}

pub(super) async fn stop(args: StopArgs) -> anyhow::Result<ExitCode> {
    let client = args.client.client()?;
    let name = args.name.as_str();
    let start = Instant::now();

    let mut request = json!({ "stop": { "drain": args.drain } });
    if let Some(directory) = args.savepoint_dir {
        request["stop"]["directory"] = directory.into();
    }
    let job = deliver(&client, name, request, args.wait).await.with_context(|| format!("stop {name}"))?;
    if !job.has_ended() {
        output::print_status(&format!(
            "waiting for the savepoint, which needs the job to be running; `tepui kill-driver {name}` stops without one"
        ));
    }

    let job = loop {
        let job = FlinkJob::find(&client, name).await?;
        if job.has_ended() {
            break job;
        }
        if job.record.as_ref().is_none_or(|record| record.stop.is_none()) {
            let cause = job.record.and_then(|record| record.stop_error);
            anyhow::bail!("{name} was not stopped: {}", cause.as_deref().unwrap_or("it was submitted again"));
        }
        anyhow::ensure!(
            start.elapsed() < args.wait,
            "{name} has not stopped yet, and will once all its tasks run and the savepoint completes; see `tepui flink \
             status {name}`"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    let state = job.state_name();
    let stopped = job.record.filter(|record| record.state == RunState::Stopped);
    let savepoint = stopped.and_then(|record| record.restore).with_context(|| {
        format!("{name} is {state}, without a savepoint; see `tepui flink status {name}`")
    })?;
    output::print(args.client.output, &json!({ "savepoint": savepoint }), || format!("{savepoint}\n"))?;
    Ok(ExitCode::SUCCESS)
}

/// Repeats a request until a JobManager accepts it or the driver has ended. Returns the job as it was just before.
async fn deliver(client: &Client, name: &str, request: Value, timeout: Duration) -> anyhow::Result<FlinkJob> {
    let start = Instant::now();
    let mut is_reported = false;
    loop {
        let job = FlinkJob::find(client, name).await?;
        if job.has_ended() {
            return Ok(job);
        }
        let is_older = job.record.as_ref().is_some_and(|record| record.savepoints.is_none());
        anyhow::ensure!(
            !(is_older && request.get("savepoint").is_some()),
            "it was submitted by an earlier release, whose JobManager lacks this request; submit it with --replace"
        );

        match job.send(request.clone()).await.map(|response| response.error) {
            Ok(None) => return Ok(job),
            Ok(Some(rejection)) => anyhow::bail!(rejection),
            Err(error) if start.elapsed() >= timeout => return Err(error),
            Err(error) if !is_reported => output::print_status(&format!("waiting: {error:#}")),
            Err(_) => {}
        }
        is_reported = true;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
