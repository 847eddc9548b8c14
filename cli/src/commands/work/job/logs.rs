//! `tepui job logs`: merges the output of a job's tasks, including tasks that start while it is followed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Context;
use tepui_jobs_core::{JobState, JobStatus, WaitingCause};
use tepui_sdk::operator::Client;

use super::log_merger::{ListedTask, LogFileFlags, LogMerger, POLL_INTERVAL};
use super::status::report_ended_driver;
use super::stream;
use super::target::DriverArgs;
use crate::output::{Format, print_status};
use crate::sandbox::SandboxId;

#[derive(Clone, Debug, clap::Args)]
pub(crate) struct JobLogsArgs {
    /// Name of a job or a stream.
    pub(super) name: String,
    /// Select the stream, even if a job has the same name.
    #[arg(long)]
    stream: bool,
    /// Keep printing until the job finishes or is stopped.
    #[arg(long, short)]
    pub(super) follow: bool,
    /// Print only the tasks of this index.
    #[arg(long, value_name = "N")]
    index: Option<u32>,
    /// Include earlier runs, versions and attempts, or a stream's earlier generations.
    #[arg(long)]
    pub(super) all: bool,
    #[command(flatten)]
    pub(super) files: LogFileFlags,
    #[command(flatten)]
    driver: DriverArgs,
}

/// The parts of a task ID, `NAME.RUN.INDEX.LAUNCH`. A service has its version in place of the run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct TaskKey {
    index: u32,
    launch: u64,
    run: u64,
}

pub(super) async fn run(args: &JobLogsArgs) -> anyhow::Result<()> {
    anyhow::ensure!(args.driver.client.output == Format::Table, "logs are plain text; remove --output");
    let client = args.driver.client.client()?;
    if stream::select::is_selected(&args.driver, &args.name, args.stream).await? {
        anyhow::ensure!(args.index.is_none(), stream::NO_INDEXES);
        return Box::pin(stream::logs::run(&client, args)).await;
    }

    let job = args.driver.find_job(&args.name).await?;
    let status = job.get_status(args.index).await?;
    report_ended_driver(&status);
    let framework_id = job.driver.framework_id().await?.unwrap_or_default();
    let mut tasks = args.list_tasks(&client, &framework_id, Some(&status)).await?;
    let skipped = if args.all { BTreeSet::new() } else { find_superseded(&tasks, &status) };
    let indexes: BTreeSet<u32> =
        tasks.keys().filter(|key| !skipped.contains(*key)).map(|key| key.index).collect();
    args.report_missing(indexes.len(), &status);

    let mut merger = LogMerger::new(&client, args.files, skipped);
    let mut is_last = !args.follow || has_ended(&status);
    loop {
        merger.print(&tasks, is_last).await?;
        if is_last {
            return Ok(());
        }

        tokio::time::sleep(POLL_INTERVAL).await;
        let status = job.find_status(args.index).await?;
        tasks = args.list_tasks(&client, &framework_id, status.as_deref()).await?;
        is_last = status.as_deref().is_none_or(has_ended);
    }
}

fn has_ended(status: &JobStatus) -> bool {
    let job = &status.summary;
    let is_final = matches!(job.state, JobState::Succeeded | JobState::Failed | JobState::Stopped);
    (is_final && job.counts.active == 0) || job.waiting_cause == Some(WaitingCause::DriverEnded)
}

impl JobLogsArgs {
    /// The masters remember many terminated tasks of all jobs together, and the driver a few of each job.
    async fn list_tasks(
        &self,
        client: &Client,
        framework_id: &str,
        status: Option<&JobStatus>,
    ) -> anyhow::Result<BTreeMap<TaskKey, ListedTask>> {
        let from_driver = status.iter().flat_map(|status| &status.tasks).map(|task| ListedTask {
            sandbox: SandboxId {
                agent_id: task.agent_id.clone(),
                framework_id: framework_id.to_owned(),
                task_id: task.task_id.clone(),
                executor_id: String::new(),
            },
            is_active: !matches!(task.state.as_str(), "succeeded" | "failed" | "lost" | "stopped"),
        });

        let all = Box::pin(client.get_tasks()).await.context("get the tasks")?;
        let from_masters = all.completed_tasks.iter().chain(&all.tasks);
        let from_masters = from_masters
            .map(|task| ListedTask { sandbox: SandboxId::of(task), is_active: !task.state().is_terminal() });

        let tasks = from_masters.chain(from_driver).filter(|task| task.sandbox.framework_id == framework_id);
        Ok(tasks.filter_map(|task| Some((self.select(&task.sandbox.task_id)?, task))).collect())
    }

    fn select(&self, task_id: &str) -> Option<TaskKey> {
        let mut parts = task_id.strip_prefix(&self.name)?.strip_prefix('.')?.split('.');
        let key = TaskKey {
            run: parts.next()?.parse().ok()?,
            index: parts.next()?.parse().ok()?,
            launch: parts.next()?.parse().ok()?,
        };
        self.index.is_none_or(|index| index == key.index).then_some(key)
    }

    fn report_missing(&self, listed: usize, status: &JobStatus) {
        let finished = status.summary.counts.succeeded + status.summary.counts.failed;
        if listed == 0 {
            print_status(&format!("no matching task is on record; see `tepui job status {}`", self.name));
        } else if self.index.is_none() && listed < finished as usize {
            print_status(&format!("only {listed} of {finished} finished tasks are still on record"));
        }
    }
}

/// Returns the terminated tasks that belong to an earlier run or are not the latest of their index.
fn find_superseded(tasks: &BTreeMap<TaskKey, ListedTask>, status: &JobStatus) -> BTreeSet<TaskKey> {
    let active = tasks.iter().filter(|(_, task)| task.is_active);
    let latest: BTreeMap<u32, &TaskKey> =
        tasks.iter().chain(active).map(|(key, _)| (key.index, key)).collect();
    let is_current =
        |key: &TaskKey| latest[&key.index] == key && status.runs.last().is_none_or(|run| key.run >= run.run);
    tasks.iter().filter(|(key, task)| !task.is_active && !is_current(key)).map(|(key, _)| *key).collect()
}
