//! The benchmark `short-tasks`: a batch job of many short tasks, beside HyperQueue.
//!
//! Each run has a new cluster with one worker, which has run one task before. Both systems create a stdout and a stderr
//! file for each task. A run counts if all tasks succeed and there is one stdout file for each. HyperQueue runs in one
//! process, without a journal, replication or cgroups. `TEPUI_HYPERQUEUE` names a Python that has its package.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;
use tepui::cluster::CLUSTER_VARIABLE;
use tepui_testkit::{Prerequisite, require, require_found, run_command};
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT, Watchdog};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{ChildStdout, Command};

use crate::cluster::{BenchCluster, create_dir};
use crate::meter::{Cost, Memory, Meter};
use crate::{Figure, Settings};

const ID: &str = "short-tasks";
const SCRIPT: &str = include_str!("run_hyperqueue.py");
/// HyperQueue listens on all addresses, and its worker connects to the host's name.
const NAMESPACE_SETUP: &str = "ip link set lo up && hostname localhost && exec \"$@\"";
const MEMORY_PERIOD: Duration = Duration::from_millis(500);

#[derive(Clone, Copy)]
struct Workload {
    name: &'static str,
    tasks: usize,
    slots: usize,
    command: &'static [&'static str],
    /// With retries, the job driver may store launches before their slots are free.
    retries: u32,
    /// For the ratio of the wall times.
    target: &'static str,
}

const TRUE: Workload = Workload {
    name: "true-8",
    tasks: 5_000,
    slots: 8,
    command: &["/bin/true"],
    retries: 0,
    target: "<= 1.1",
};
const SLEEP: Workload = Workload { name: "sleep-8", tasks: 400, command: &["/bin/sleep", "0.1"], ..TRUE };

const WORKLOADS: [Workload; 5] = [
    TRUE,
    Workload { name: "true-8-retries", retries: 1, ..TRUE },
    Workload { name: "true-200", slots: 200, target: "", ..TRUE },
    SLEEP,
    Workload { name: "sleep-8-retries", retries: 1, ..SLEEP },
];

/// Runs `short-tasks`. The systems take turns, in reverse order in every other round.
pub(crate) async fn compare(settings: &Settings) -> Result<Vec<Figure>> {
    let workloads = settings.select(&WORKLOADS, |workload| workload.name)?;
    let python = find_hyperqueue()?;
    let _lock = MachineLock::exclusive()?;

    // Nothing is deleted until the end, because ext4 can be slow to create files soon after many were removed.
    let mut dirs = Vec::new();
    let mut rounds = Vec::new();
    for round in 0..settings.count_rounds() {
        let mut figures = Vec::new();
        for &workload in &workloads {
            let tasks = if settings.short { workload.tasks / 10 } else { workload.tasks };
            let workload = Workload { tasks, ..*workload };
            let compared = Box::pin(workload.compare(settings, python.as_deref(), round, &mut dirs)).await;
            figures.extend(compared.with_context(|| format!("run {}", workload.name))?);
        }
        rounds.push(figures);
    }
    Ok(Figure::combine_rounds(rounds))
}

/// Returns HyperQueue's Python, or reports a skip.
fn find_hyperqueue() -> Result<Option<PathBuf>> {
    let what = "HyperQueue (.ci/peers hyperqueue), with its Python in TEPUI_HYPERQUEUE";
    let Some(python) = require_found(what, std::env::var_os("TEPUI_HYPERQUEUE")) else { return Ok(None) };
    if !require(Prerequisite::Containers(&["ip", "hostname"])) {
        return Ok(None);
    }

    // Resolving the link would leave the virtual environment.
    Ok(Some(std::path::absolute(python)?))
}

impl Workload {
    async fn compare(
        &self,
        settings: &Settings,
        python: Option<&Path>,
        round: usize,
        dirs: &mut Vec<TempDir>,
    ) -> Result<Vec<Figure>> {
        let name = self.name;
        let Some(python) = python else {
            let tepui = self.run_tepui(settings, dirs).await?;
            return Ok(tepui.describe_work(ID, &format!("{name}, tepui")).into());
        };

        let tepui;
        let peer;
        if round.is_multiple_of(2) {
            tepui = self.run_tepui(settings, dirs).await?;
            peer = self.run_hyperqueue(python, dirs).await?;
        } else {
            peer = self.run_hyperqueue(python, dirs).await?;
            tepui = self.run_tepui(settings, dirs).await?;
        }
        eprintln!("{name}: Tepui {tepui:.2?}, HyperQueue {peer:.2?}");

        let ratio = tepui.wall_seconds / peer.wall_seconds;
        let mut figures =
            vec![Figure::single(ID, &format!("{name}: tepui / hyperqueue"), "x", self.target, ratio)];
        figures.extend(tepui.describe_work(ID, &format!("{name}, tepui")));
        figures.extend(peer.describe_work(ID, &format!("{name}, hyperqueue")));
        Ok(figures)
    }

    async fn run_tepui(&self, settings: &Settings, dirs: &mut Vec<TempDir>) -> Result<Cost> {
        // The half CPU is for the job driver.
        let cluster = BenchCluster::start(settings, 1, &format!("cpus:{}.5;mem:16384", self.slots)).await?;
        Box::pin(self.run_job(&cluster, "warm", 1)).await?;

        let meter = Meter::start(cluster.servers.dir(), Memory::Proportional, MEMORY_PERIOD);
        Box::pin(self.run_job(&cluster, "measured", self.tasks)).await?;
        let cost = meter.stop();

        self.verify(cluster.servers.agent_dir(0))?;
        dirs.push(cluster.stop());
        Ok(cost)
    }

    async fn run_job(&self, cluster: &BenchCluster, name: &str, tasks: usize) -> Result<()> {
        let keys = format!(
            "kind = 'batch'\ncount = {tasks}\nargs = {:?}\nretries = {}\nresources = {{ cpus = 1, mem = 32 }}",
            self.command, self.retries
        );
        let mut command = cluster.servers.command();
        command.args(["job", "run"]).arg(cluster.write_job(name, &keys)?).arg("--wait");
        run_command(&mut command).await?.ensure_success()?;
        Ok(())
    }

    async fn run_hyperqueue(&self, python: &Path, dirs: &mut Vec<TempDir>) -> Result<Cost> {
        let dir = create_dir()?;
        let _watchdog = Watchdog::start(dir.path())?;
        let mut script = Command::new("unshare")
            .args(["--net", "--uts", "sh", "-c", NAMESPACE_SETUP, "sh"])
            .arg(python)
            .args(["-B", "-c", SCRIPT, &self.tasks.to_string(), &self.slots.to_string()])
            .args(self.command)
            .current_dir(dir.path())
            .env(CLUSTER_VARIABLE, dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("start HyperQueue")?;
        let mut input = script.stdin.take().context("the script has no input")?;
        let mut lines = BufReader::new(script.stdout.take().context("the script has no output")?).lines();

        wait_for_script(&mut lines).await?;
        let meter = Meter::start(dir.path(), Memory::Proportional, MEMORY_PERIOD);
        input.write_all(b"\n").await?;
        wait_for_script(&mut lines).await?;
        let cost = meter.stop();

        input.write_all(b"\n").await?;
        let status = tokio::time::timeout(WAIT_TIMEOUT, script.wait()).await.context("stop HyperQueue")??;
        ensure!(status.success(), "HyperQueue has failed: {status}");

        self.verify(dir.path())?;
        dirs.push(dir);
        Ok(cost)
    }

    /// Checks the number of stdout files of the measured job below `root`, without following links.
    fn verify(&self, root: &Path) -> Result<()> {
        let mut files = 0;
        let mut pending = vec![root.to_owned()];
        while let Some(dir) = pending.pop() {
            // The agent may still be removing the state of the last tasks.
            for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
                let Ok(kind) = entry.file_type() else { continue };
                let path = entry.path();
                let text = path.to_string_lossy();
                if kind.is_file() && text.contains("/measured.") && text.ends_with("stdout") {
                    files += 1;
                } else if kind.is_dir() {
                    pending.push(entry.path());
                }
            }
        }

        ensure!(files == self.tasks, "{files} stdout files for {} tasks", self.tasks);
        Ok(())
    }
}

async fn wait_for_script(lines: &mut Lines<BufReader<ChildStdout>>) -> Result<()> {
    loop {
        match tokio::time::timeout(WAIT_TIMEOUT, lines.next_line()).await.context("wait for HyperQueue")?? {
            Some(line) if line == "waiting" => return Ok(()),
            Some(_) => {}
            None => bail!("HyperQueue has exited"),
        }
    }
}
