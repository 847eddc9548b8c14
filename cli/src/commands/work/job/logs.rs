//! `tepui job logs`: merges the output of a job's tasks, including tasks that start while it is followed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use tepui_jobs_core::{JobState, JobStatus};
use tepui_sdk::operator::Client;

use super::target::DriverArgs;
use crate::commands::inspect::logs::merged::TaskLog;
use crate::output::{Format, print_status};
use crate::sandbox::{SandboxFile, SandboxId};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_READS: usize = 16;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct JobLogsArgs {
    /// Job name.
    name: String,
    /// Keep printing until the job finishes or is stopped.
    #[arg(long, short)]
    follow: bool,
    /// Print only the tasks of this index.
    #[arg(long, value_name = "N")]
    index: Option<u32>,
    /// Include earlier runs, versions and attempts.
    #[arg(long)]
    all: bool,
    /// Print only stdout.
    #[arg(long, conflicts_with = "stderr")]
    stdout: bool,
    /// Print only stderr.
    #[arg(long)]
    stderr: bool,
    /// Start this many bytes before the current end of each file.
    #[arg(long, value_name = "SIZE", value_parser = crate::args::parse_bytes)]
    tail: Option<u64>,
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

struct ListedTask {
    sandbox: SandboxId,
    is_active: bool,
}

struct OpenLog {
    key: TaskKey,
    task_id: String,
    log: TaskLog,
    has_failed: bool,
}

pub(super) async fn run(args: &JobLogsArgs) -> anyhow::Result<()> {
    anyhow::ensure!(args.driver.client.output == Format::Table, "logs are plain text; remove --output");
    let (client, job) = (args.driver.client.client()?, args.driver.find_job(&args.name).await?);
    let mut status = Some(job.get_status(args.index).await?);
    let framework_id = job.driver.framework_id().await?.unwrap_or_default();
    let (mut seen, mut logs, mut is_first) = (BTreeSet::new(), Vec::new(), true);
    loop {
        // States are read before the files, so that the last output of a task is not missed.
        let tasks = args.list_tasks(&client, &framework_id, status.as_deref()).await?;
        if let Some(status) = status.as_ref().filter(|_| is_first && !args.all) {
            seen = find_superseded(&tasks, status);
        }
        for (key, task) in tasks.iter().filter(|(key, _)| !seen.contains(*key)) {
            for (name, _) in [("stdout", args.stderr), ("stderr", args.stdout)]
                .iter()
                .filter(|(_, is_omitted)| !is_omitted)
            {
                let mut file = SandboxFile::new(client.caller(), &task.sandbox, name);
                if let Some(bytes) = args.tail.filter(|_| is_first) {
                    // The first read reports an agent that does not respond.
                    let _ = file.skip_to_last(bytes).await;
                }
                logs.push(OpenLog {
                    key: *key,
                    task_id: task.sandbox.task_id.clone(),
                    log: TaskLog::new(file),
                    has_failed: false,
                });
            }
        }
        if let Some(status) = status.as_ref().filter(|_| is_first) {
            args.report_missing(&logs, status);
        }
        seen = tasks.keys().copied().collect();
        let is_last = !args.follow
            || status.is_none_or(|status| {
                matches!(status.summary.state, JobState::Succeeded | JobState::Failed | JobState::Stopped)
                    && status.summary.counts.active == 0
            });
        let is_open = |log: &OpenLog| !is_last && tasks.get(&log.key).is_some_and(|task| task.is_active);
        let reads = futures::stream::iter(logs.iter_mut().map(|log| log.copy(!is_open(log))));
        let results: Vec<_> =
            reads.buffer_unordered(if is_last { 1 } else { MAX_CONCURRENT_READS }).collect().await;
        results.into_iter().collect::<anyhow::Result<()>>()?;
        if is_last {
            anyhow::ensure!(!logs.iter().any(|log| log.has_failed), "the output is incomplete");
            return Ok(());
        }
        logs.retain(is_open);
        tokio::time::sleep(POLL_INTERVAL).await;
        (status, is_first) = (job.find_status(args.index).await?, false);
    }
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

    fn report_missing(&self, logs: &[OpenLog], status: &JobStatus) {
        let listed = logs.iter().map(|log| log.key.index).collect::<BTreeSet<_>>().len();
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

impl OpenLog {
    async fn copy(&mut self, is_final: bool) -> anyhow::Result<()> {
        let error = self.log.copy(&self.task_id).await?.err();
        if !std::mem::replace(&mut self.has_failed, error.is_some())
            && let Some(error) = error
        {
            print_status(&format!("failed to read the output of {}: {}", self.task_id, error.root_cause()));
        }
        self.log.print_lines(&self.task_id, is_final)
    }
}
