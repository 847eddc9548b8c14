//! Sandboxes and logs of tasks, and the diagnostics of a failed scenario.

use std::path::{Path, PathBuf};

use anyhow::Context;

use super::{Cluster, Task, list};

const TAIL_LINES: usize = 25;
const MAX_LINE_CHARS: usize = 300;
/// Frames printed of each Java stack trace, which would otherwise fill the tail.
const MAX_FRAMES: usize = 3;

impl Cluster {
    pub(crate) fn sandbox(&self, task: &Task) -> anyhow::Result<PathBuf> {
        let run = format!("frameworks/{}/executors/{}/runs/latest", task.framework_id, task.id);
        let agents = list(&self.servers.agent_dir(task.agent).join("slaves"));
        let sandbox = agents.iter().map(|agent| agent.join(&run)).find(|path| path.exists());
        sandbox.with_context(|| format!("task {} has no sandbox", task.id))
    }

    /// Returns a task's standard output, followed by its standard error.
    pub(crate) fn task_log(&self, task: &Task) -> String {
        let Ok(sandbox) = self.sandbox(task) else { return String::new() };
        read(&sandbox.join("stdout")) + &read(&sandbox.join("stderr"))
    }

    pub(super) async fn print_diagnostics(&self) {
        let _only_to_refresh = self.check_health().await;
        let observed = self.observed.borrow();
        list(&self.servers.dir().join("logs")).iter().for_each(|log| print_tail(log));
        for sandbox in observed.tasks.keys().filter_map(|task| self.sandbox(task).ok()) {
            print_tail(&sandbox.join("stdout"));
            print_tail(&sandbox.join("stderr"));
        }
        eprintln!("--- tasks and drivers");
        for (task, (state, message)) in &observed.tasks {
            eprintln!("{} on agent {}: {state:?} {message}", task.id, task.agent + 1);
        }
        for driver in &observed.drivers {
            let name = driver.spec.as_ref().map(|spec| spec.name()).unwrap_or_default();
            eprintln!(
                "{name} in generation {}: {:?} {}",
                driver.generation(),
                driver.state(),
                driver.message()
            );
        }
    }
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}

fn print_tail(path: &Path) {
    let log = read(path);
    let mut frames = 0;
    let is_kept = |line: &&str| {
        frames = if line.trim_start().starts_with("at ") { frames + 1 } else { 0 };
        frames <= MAX_FRAMES
    };
    let lines: Vec<&str> = log.lines().filter(is_kept).collect();
    if !lines.is_empty() {
        eprintln!("--- {}", path.display());
    }
    for line in &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        eprintln!("{line:.MAX_LINE_CHARS$}");
    }
}
