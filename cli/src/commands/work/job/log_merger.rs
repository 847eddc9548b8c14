//! Log merger of `tepui job logs`: prints the new output of a changing set of tasks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt;
use tepui_sdk::operator::Client;
use tepui_workloads::sandbox::{ListedTask, SandboxFile};

use crate::commands::inspect::logs::merged::TaskLog;

pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(500);
const MAX_CONCURRENT_READS: usize = 16;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(super) struct LogFileFlags {
    /// Print only stdout.
    #[arg(long, conflicts_with = "stderr")]
    stdout: bool,
    /// Print only stderr.
    #[arg(long)]
    stderr: bool,
    /// Start this many bytes before the current end of each file.
    #[arg(long, value_name = "SIZE", value_parser = crate::args::parse_bytes)]
    tail: Option<u64>,
}

/// The open files of tasks, which are identified and ordered by `K`.
pub(super) struct LogMerger<'a, K> {
    client: &'a Client,
    flags: LogFileFlags,
    /// The tasks that were opened or skipped.
    seen: BTreeSet<K>,
    logs: Vec<OpenLog<K>>,
}

struct OpenLog<K> {
    key: K,
    task_id: String,
    log: TaskLog,
}

impl<'a, K: Clone + Ord> LogMerger<'a, K> {
    pub(super) fn new(client: &'a Client, flags: LogFileFlags, skipped: BTreeSet<K>) -> Self {
        Self { client, flags, seen: skipped, logs: Vec::new() }
    }

    /// Prints what the tasks have written since the previous call. Their states were read before their files are, so
    /// the last output of a task is not missed.
    pub(super) async fn print(
        &mut self,
        tasks: &BTreeMap<K, ListedTask>,
        is_last: bool,
    ) -> anyhow::Result<()> {
        self.open_new(tasks).await;

        let stays_open =
            |log: &OpenLog<K>| !is_last && tasks.get(&log.key).is_some_and(|task| task.is_active);
        let reads = futures::stream::iter(self.logs.iter_mut().map(|log| log.copy(!stays_open(log))));
        let concurrency = if is_last { 1 } else { MAX_CONCURRENT_READS };
        let results: Vec<_> = reads.buffer_unordered(concurrency).collect().await;
        results.into_iter().collect::<anyhow::Result<()>>()?;

        if is_last {
            anyhow::ensure!(!self.logs.iter().any(|open| open.log.has_failed()), "the output is incomplete");
        }
        self.logs.retain(stays_open);
        Ok(())
    }

    async fn open_new(&mut self, tasks: &BTreeMap<K, ListedTask>) {
        let names: &[&str] = match (self.flags.stdout, self.flags.stderr) {
            (true, _) => &["stdout"],
            (_, true) => &["stderr"],
            _ => &["stdout", "stderr"],
        };
        // Tasks that start later are printed from their beginning.
        let tail = self.flags.tail.take();

        for (key, task) in tasks.iter().filter(|(key, _)| !self.seen.contains(*key)) {
            for name in names {
                let mut file = SandboxFile::new(self.client.caller(), &task.sandbox, name);
                if let Some(bytes) = tail {
                    // The first read reports an agent that does not respond.
                    let _ = file.skip_to_last(bytes).await;
                }
                self.logs.push(OpenLog {
                    key: key.clone(),
                    task_id: task.sandbox.task_id.clone(),
                    log: TaskLog::new(file),
                });
            }
        }
        self.seen = tasks.keys().cloned().collect();
    }
}

impl<K> OpenLog<K> {
    async fn copy(&mut self, is_final: bool) -> anyhow::Result<()> {
        self.log.copy(&self.task_id).await?;
        self.log.print_lines(&self.task_id, is_final)
    }
}
