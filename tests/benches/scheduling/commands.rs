//! Command task benchmarks on one agent and one master, using real no-op commands.
//!
//! P10 measures throughput, launch latency and the memory overhead per running command. `soak` runs 100,000 commands
//! and checks for resource leaks.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};
use std::{fs, io};

use anyhow::Context;
use tepui::cluster::{LocalCluster, Options};
use tepui_proto::v1;
use tepui_proto::v1::TaskState::{TaskFinished, TaskRunning};
use tepui_sdk::scheduler::Event;
use tepui_testkit::Wait;
use tepui_tests::harness::{MachineLock, TestFramework, WAIT_TIMEOUT, pss, slow_timers, task};

use crate::{Figure, Settings, plot};

/// Maximum number of tasks in flight (launched but not yet terminal).
const MAX_IN_FLIGHT: usize = 200;
/// CPUs per task, as set by the harness.
const CPUS_PER_TASK: f64 = 0.1;
/// Number of tasks between two samples of the soak test.
const SOAK_STEP: usize = 5_000;

/// A cluster of one master and one agent with ample resources, plus one framework.
struct CommandBench {
    cluster: LocalCluster,
    framework: TestFramework,
    offers: Vec<v1::Offer>,
    next: usize,
    _dir: tempfile::TempDir,
    _lock: MachineLock,
}

fn command(number: usize, program: &str, arguments: &[&str]) -> v1::TaskInfo {
    let command = v1::CommandInfo {
        shell: Some(false),
        value: Some(program.to_owned()),
        arguments: arguments.iter().map(|argument| (*argument).to_owned()).collect(),
        ..v1::CommandInfo::default()
    };
    v1::TaskInfo { command: Some(command), ..task(&format!("t{number}"), "") }
}

impl CommandBench {
    async fn start(settings: &Settings, agent_args: &[&str]) -> anyhow::Result<Self> {
        let lock = MachineLock::exclusive()?;
        let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
        let mut options = Options::new(&settings.executable, dir.path().join("cluster"));
        (options.masters, options.agents) = (1, 1);
        options.resources = "cpus:10000;mem:10000000;disk:1000000".to_owned();
        options.log = "warn".to_owned();
        options.master_args = slow_timers();
        options.agent_args = agent_args.iter().map(|argument| (*argument).to_owned()).collect();
        let cluster = LocalCluster::start(options)?;
        cluster.wait_for_leader(WAIT_TIMEOUT).await?;
        let framework = TestFramework::subscribe(cluster.masters(), "commands").await?;
        Ok(CommandBench { cluster, framework, offers: Vec::new(), next: 0, _dir: dir, _lock: lock })
    }

    async fn next_update(&mut self) -> anyhow::Result<Option<v1::TaskStatus>> {
        let event =
            tokio::time::timeout(WAIT_TIMEOUT, self.framework.next()).await.with_context(|| {
                format!("no scheduler event received for {WAIT_TIMEOUT:?}\n{}", self.cluster.log_tails())
            })??;
        match event {
            Event::Offers(offers) => self.offers.extend(offers),
            Event::Rescind(id) => self.offers.retain(|offer| offer.id.as_ref() != Some(&id)),
            Event::Update(status) => {
                anyhow::ensure!(
                    !status.state().is_terminal() || status.state() == TaskFinished,
                    "a no-op command failed: {status:?}"
                );
                return Ok(Some(*status));
            }
            _other => {}
        }
        Ok(None)
    }

    /// Launches `count` tasks on all held offers together, because recently freed resources arrive in separate offers.
    /// Returns false if the offers do not suffice.
    async fn launch(&mut self, count: usize, program: &str, arguments: &[&str]) -> anyhow::Result<bool> {
        let resources = self.offers.iter().flat_map(|offer| &offer.resources);
        let cpus = resources
            .filter(|resource| resource.name() == "cpus")
            .filter_map(|resource| resource.scalar?.value);
        if cpus.sum::<f64>() < count as f64 * CPUS_PER_TASK {
            return Ok(false);
        }
        let offers = std::mem::take(&mut self.offers);
        let Some(agent_id) = offers.first().map(|offer| offer.agent_id.clone()) else { return Ok(false) };
        let tasks = (self.next..self.next + count)
            .map(|number| v1::TaskInfo { agent_id: agent_id.clone(), ..command(number, program, arguments) })
            .collect();
        self.next += count;
        let operation = v1::offer::Operation {
            r#type: Some(v1::offer::operation::Type::Launch as i32),
            launch: Some(v1::offer::operation::Launch { task_infos: tasks }),
            ..v1::offer::Operation::default()
        };
        let filters = Some(v1::Filters { refuse_seconds: Some(0.0) });
        let ids = offers.into_iter().filter_map(|offer| offer.id).collect();
        self.framework.handle.accept(ids, vec![operation], filters).await?;
        Ok(true)
    }

    /// Runs `total` no-op commands, up to `MAX_IN_FLIGHT` at a time.
    async fn run(&mut self, total: usize) -> anyhow::Result<()> {
        let (mut launched, mut finished) = (0, 0);
        while finished < total {
            let count = (MAX_IN_FLIGHT - (launched - finished)).min(total - launched);
            // With small batches, the API calls would cost more than the commands.
            if count >= (MAX_IN_FLIGHT / 4).min(total - launched).max(1)
                && self.launch(count, "/bin/true", &["true"]).await?
            {
                launched += count;
            }
            if let Some(status) = self.next_update().await? {
                finished += usize::from(status.state() == TaskFinished);
            }
        }
        Ok(())
    }

    /// Runs one command and returns the time from ACCEPT to TASK_RUNNING, in milliseconds.
    async fn run_one(&mut self) -> anyhow::Result<f64> {
        while self.offers.is_empty() {
            self.next_update().await?;
        }
        let start = Instant::now();
        self.launch(1, "/bin/true", &["true"]).await?;
        let mut running_ms = None;
        loop {
            match self.next_update().await?.map(|status| status.state()) {
                Some(TaskRunning) => running_ms = Some(start.elapsed().as_secs_f64() * 1e3),
                Some(TaskFinished) => {
                    return running_ms.context("a command finished without reporting TASK_RUNNING");
                }
                _other => {}
            }
        }
    }
}

/// P10: throughput, launch latency and memory overhead of command tasks.
pub(crate) async fn commands(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let mut bench = CommandBench::start(settings, &[]).await?;
    let (rounds, each, singles, kept) = if settings.short { (2, 200, 5, 5) } else { (5, 1_000, 100, 100) };
    bench.run(each / 4).await?;
    let (mut rates, mut baseline) = (Vec::new(), Vec::new());
    for _round in 0..rounds {
        let start = Instant::now();
        bench.run(each).await?;
        rates.push(each as f64 / start.elapsed().as_secs_f64());
    }
    bench.wait_for_idle().await?;
    for _round in 0..rounds {
        baseline.push(tokio::task::spawn_blocking(move || baseline_spawn_rate(each)).await??);
    }
    let mut starts = Vec::new();
    for _single in 0..singles {
        starts.push(bench.run_one().await?);
    }
    bench.wait_for_idle().await?;
    let memory = bench.memory_per_command(kept).await?;
    let what = |what| format!("commands that do nothing, one agent, one master, fsync: {what}");
    Ok(vec![
        Figure::of("P10", &what("started and ended"), "/s", ">= 1000", rates),
        Figure::of(
            "P10",
            "the same program started and reaped by a thread on each core, no Tepui",
            "/s",
            "",
            baseline,
        ),
        Figure::of("P10", &what("one at a time, ACCEPT to RUNNING"), "ms", "<= 5", starts),
        Figure::of("P10", "PSS of what stands beside a running command", "MB", "<= 2", memory),
    ])
}

/// Measures the machine's current process spawn rate as a baseline. It varies by 50% from day to day.
fn baseline_spawn_rate(count: usize) -> anyhow::Result<f64> {
    let threads = std::thread::available_parallelism()?.get();
    let run =
        || (0..count / threads).try_for_each(|_| std::process::Command::new("/bin/true").status().map(drop));
    let start = Instant::now();
    std::thread::scope(|scope| {
        let all: Vec<_> = (0..threads).map(|_| scope.spawn(run)).collect();
        all.into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| io::Error::other("a thread panicked"))?)
    })?;
    Ok((count / threads * threads) as f64 / start.elapsed().as_secs_f64())
}

impl CommandBench {
    /// Waits until the agent has drained its warm pool of containers.
    async fn wait_for_idle(&self) -> anyhow::Result<()> {
        let agent = self.cluster.agent_pid(0).context("the agent is not running")?;
        let wait = Wait::up_to(WAIT_TIMEOUT).every(Duration::from_millis(50));
        while !shim_pids(agent).is_empty() {
            wait.retry(|| "idle shims did not exit".to_owned()).await?;
        }
        Ok(())
    }

    /// Starts `count` long-running commands and returns the memory overhead of each in MB: its shim plus its share of
    /// the agent's growth.
    async fn memory_per_command(&mut self, count: usize) -> anyhow::Result<Vec<f64>> {
        let agent = self.cluster.agent_pid(0).context("the agent is not running")?;
        let before = pss(agent)?;
        while !self.launch(count, "/bin/sleep", &["sleep", "1000"]).await? {
            self.next_update().await?;
        }
        let mut running = 0;
        while running < count {
            running +=
                usize::from(self.next_update().await?.is_some_and(|status| status.state() == TaskRunning));
        }
        // PSS apportions shared pages correctly only while all the processes are alive.
        let own = (pss(agent)? - before).max(0.0) / count as f64;
        let children = shim_pids(agent);
        anyhow::ensure!(children.len() >= count, "found {} shims for {count} commands", children.len());
        children.into_iter().map(|pid| Ok(pss(pid)? + own)).collect()
    }
}

/// Returns the PIDs of the shims. They are children of the zygote, which is a child of the agent.
fn shim_pids(agent: i32) -> Vec<i32> {
    children_of(agent).into_iter().flat_map(children_of).collect()
}

/// Returns the children of all threads of a process. Ignores threads that exit during the scan.
fn children_of(parent: i32) -> Vec<i32> {
    let threads = fs::read_dir(format!("/proc/{parent}/task")).into_iter().flatten().flatten();
    let lists: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    lists.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// Counts the sandboxes. Each recently terminated command has one.
fn count_sandboxes(work_dir: &Path) -> usize {
    let below = |dirs: Vec<std::path::PathBuf>| -> Vec<std::path::PathBuf> {
        dirs.iter()
            .flat_map(|path| fs::read_dir(path).into_iter().flatten().flatten())
            .map(|entry| entry.path())
            .collect()
    };
    let frameworks =
        below(vec![work_dir.join("slaves")]).iter().map(|agent| agent.join("frameworks")).collect();
    below(below(frameworks).iter().map(|framework| framework.join("executors")).collect()).len()
}

/// Samples the quantities that must not grow with the number of terminated tasks.
fn sample_usage(agent: i32, work_dir: &Path) -> anyhow::Result<BTreeMap<&'static str, f64>> {
    let entries = |path: &Path| fs::read_dir(path).map_or(0, Iterator::count) as f64;
    // The zygote forks the shims, so it must also reap them.
    let name = |pid: i32| fs::read_to_string(format!("/proc/{pid}/comm")).unwrap_or_default();
    let zygote = children_of(agent).into_iter().find(|pid| name(*pid).trim() == "nursery");
    let zygote = zygote.context("the agent has no zygote process")?;
    let zombies = [children_of(agent), children_of(zygote)]
        .into_iter()
        .flatten()
        .filter(|pid| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(") Z ")))
        .count();
    let cgroups: f64 = fs::read_to_string("/proc/cgroups")
        .unwrap_or_default()
        .lines()
        .filter(|line| line.starts_with("memory") || line.starts_with("pids"))
        .filter_map(|line| line.split_whitespace().nth(2)?.parse::<f64>().ok())
        .sum();
    Ok(BTreeMap::from([
        ("memory of the agent, MB", pss(agent)?),
        ("memory of the process that forks, MB", pss(zygote)?),
        ("its open files", entries(Path::new(&format!("/proc/{agent}/fd")))),
        ("its threads", entries(Path::new(&format!("/proc/{agent}/task")))),
        ("its zombies", zombies as f64),
        ("container directories", entries(&work_dir.join("meta/containers"))),
        ("sandboxes", count_sandboxes(work_dir) as f64),
        (
            "its journal, MB",
            fs::metadata(work_dir.join("meta/journal")).map_or(0, |metadata| metadata.len()) as f64 / 1e6,
        ),
        ("control groups of the host", cgroups),
        ("mounts of the host", fs::read_to_string("/proc/mounts")?.lines().count() as f64),
    ]))
}

/// Renders samples as a sparkline for the documentation, scaled to the maximum.
fn sparkline(samples: &[f64]) -> String {
    let max = samples.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let steps = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
    let step = |value: &f64| steps[((value / max * 7.0).round() as usize).min(7)];
    samples.iter().map(step).collect()
}

/// Runs 100,000 tasks and returns one figure per quantity that could leak. Prints each time series to stderr, as a
/// sparkline and as numbers.
pub(crate) async fn soak(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    // Sandboxes must be garbage-collected during the run.
    let mut bench = CommandBench::start(settings, &["--gc-delay", "1mins"]).await?;
    let (steps, each) = if settings.short { (3, 200) } else { (20, SOAK_STEP) };
    let agent = bench.cluster.agent_pid(0).context("the agent is not running")?;
    let work_dir = bench.cluster.agent_dir(0).to_owned();
    let mut curves: BTreeMap<&'static str, Vec<f64>> = BTreeMap::new();
    for _step in 0..steps {
        let start = Instant::now();
        bench.run(each).await?;
        curves.entry("tasks a second").or_default().push(each as f64 / start.elapsed().as_secs_f64());
        // The agent drops a task once its terminal update is acknowledged.
        tokio::time::sleep(Duration::from_secs(2)).await;
        bench.wait_for_idle().await?;
        for (what, value) in sample_usage(agent, &work_dir)? {
            curves.entry(what).or_default().push(value);
        }
        // Write after each step, so that a bad path fails early and a failed run keeps its samples.
        if let Some(path) = &settings.plot {
            fs::write(path, plot::svg(&curves, each)).with_context(|| format!("write {}", path.display()))?;
        }
    }
    let mut figures = Vec::new();
    for (what, samples) in curves {
        let points: Vec<String> = samples.iter().map(|value| format!("{value:.1}")).collect();
        eprintln!("{} {what}, every {each} tasks: [{}]", sparkline(&samples), points.join(", "));
        figures.push(Figure::of("soak", what, "", "flat", samples));
    }
    Ok(figures)
}
