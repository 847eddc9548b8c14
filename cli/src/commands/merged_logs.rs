//! `tepui logs --framework`: merges the output of all tasks of a framework, prefixing each line with its task ID.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use futures::StreamExt;
use tepui_sdk::operator::Client;
use tepui_sdk::v1;

use super::logs::ending;
use crate::output::{note, put};
use crate::sandbox::{Place, SandboxFile};

const LOOK_AGAIN: Duration = Duration::from_millis(300);
/// Number of files read concurrently with `--follow`. Without it, tasks are printed one after another.
const AT_ONCE: usize = 16;
/// Longer lines are printed in parts.
const LINE_BYTES_MAX: usize = 64 << 10;

/// Read state of one task: its file and its incomplete last line.
struct Told {
    file: SandboxFile,
    line: Vec<u8>,
    has_ended: bool,
}

/// Prints the output of a framework's tasks. With `follow`, also prints new output and final states until the framework
/// is removed.
///
/// # Errors
/// Fails if no leading master responds, the framework does not exist, or standard output is closed.
pub(super) async fn run(client: &Client, framework: &str, name: &str, follow: bool) -> anyhow::Result<()> {
    let mut all: BTreeMap<String, Told> = BTreeMap::new();
    loop {
        // Checked before the files are read, so that no output written until then is missed.
        let lives = is_live(client, framework).await?;
        let tasks = client.get_tasks().await.context("get the tasks")?;
        let tasks = tasks.tasks.iter().chain(&tasks.unreachable_tasks).chain(&tasks.completed_tasks);
        let tasks = tasks.map(|task| (Place::of(task), task));
        let mut ends = BTreeMap::new();
        for (place, task) in tasks.filter(|(place, _)| place.framework_id == framework) {
            let file = || SandboxFile::new(client.caller(), &place, name);
            let told = || Told { file: file(), line: Vec::new(), has_ended: false };
            all.entry(place.task_id.clone()).or_insert_with(told);
            // If a task ID was reused, the running task is listed first and takes precedence.
            ends.entry(place.task_id).or_insert_with(|| ending(task));
        }
        let reads = all.iter_mut().map(|(task_id, told)| told.copy(task_id));
        let results: Vec<anyhow::Result<()>> =
            futures::stream::iter(reads).buffer_unordered(if follow { AT_ONCE } else { 1 }).collect().await;
        results.into_iter().collect::<anyhow::Result<()>>()?;
        for (task_id, told) in all.iter_mut().filter(|_| follow) {
            told.conclude(task_id, ends.remove(task_id).flatten())?;
        }
        if !follow || !lives {
            // The last line may lack a newline.
            return all.iter_mut().try_for_each(|(task_id, told)| told.tell(task_id, true));
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

async fn is_live(client: &Client, id: &str) -> anyhow::Result<bool> {
    let known = client.get_frameworks().await.context("get the frameworks")?;
    let of = |one: &v1::master::response::get_frameworks::Framework| {
        one.framework_info.as_ref().and_then(|info| info.id.as_ref()).is_some_and(|found| found.value() == id)
    };
    let lives = known.frameworks.iter().any(of);
    anyhow::ensure!(lives || known.completed_frameworks.iter().any(of), "framework {id} not found");
    Ok(lives)
}

impl Told {
    async fn copy(&mut self, task_id: &str) -> anyhow::Result<()> {
        loop {
            // An agent that does not respond is retried in the next round.
            let Ok(data) = self.file.read().await else { return Ok(()) };
            if data.is_empty() {
                return Ok(());
            }
            self.line.extend_from_slice(&data);
            self.tell(task_id, false)?;
        }
    }

    /// Reports the task's final state once, after its remaining output.
    fn conclude(&mut self, task_id: &str, end: Option<String>) -> anyhow::Result<()> {
        let is_known = std::mem::replace(&mut self.has_ended, end.is_some());
        if let Some(end) = end.filter(|_| !is_known) {
            self.tell(task_id, true)?;
            note(&end);
        }
        Ok(())
    }

    /// Prints the buffered complete lines, or the whole buffer if `all` is set.
    fn tell(&mut self, task_id: &str, all: bool) -> anyhow::Result<()> {
        let whole = match self.line.iter().rposition(|byte| *byte == b'\n') {
            _ if all || self.line.len() > LINE_BYTES_MAX => self.line.len(),
            Some(end) => end + 1,
            None => return Ok(()),
        };
        let lines: Vec<u8> = self.line.drain(..whole).collect();
        let text: String =
            String::from_utf8_lossy(&lines).lines().map(|line| format!("{task_id} | {line}\n")).collect();
        if text.is_empty() { Ok(()) } else { put(&text) }
    }
}
