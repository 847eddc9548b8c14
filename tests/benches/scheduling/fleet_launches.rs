//! Launch benchmarks on simulated agents with real cores, three masters with default timers, and fsync: a million
//! tasks (P8), and `overload`.
//!
//! Each task reports TASK_STARTING and TASK_RUNNING, and keeps running. An operator writes four times a second.

mod framework;

use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tepui::cluster::{LocalCluster, Options};
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

use self::framework::Workload;
use crate::{Figure, Settings, cpu_time};

const WRITE_INTERVAL: Duration = Duration::from_millis(250);
const RUN_TIMEOUT: Duration = Duration::from_secs(900);

struct Measurement {
    description: String,
    tasks: f64,
    seconds: f64,
    first_task_seconds: f64,
    longest_write_seconds: f64,
    /// Of the leader, a follower, the agents and the framework.
    cpu_seconds: [f64; 4],
    leader_peak_mb: f64,
}

impl Measurement {
    /// Returns all figures. `targets` pairs the names of some with their target.
    fn figures(&self, id: &'static str, targets: &[(&str, &'static str)]) -> Vec<Figure> {
        let [leader, follower, agents, framework] =
            self.cpu_seconds.map(|seconds| seconds * 1e6 / self.tasks);
        let rows = [
            ("launches", "/s", self.tasks / self.seconds),
            ("all tasks run", "s", self.seconds),
            ("the first task runs", "s", self.first_task_seconds),
            ("longest operator write", "s", self.longest_write_seconds),
            ("leader peak RSS", "MB", self.leader_peak_mb),
            ("leader CPU per task", "µs", leader),
            ("follower CPU per task", "µs", follower),
            ("agent CPU per task", "µs", agents),
            ("framework CPU per task", "µs", framework),
        ];
        let figure = |(what, unit, value)| {
            let target = targets.iter().find(|(name, _)| *name == what).map_or("", |(_, target)| target);
            Figure::of(id, &format!("{what}; {}", self.description), unit, target, vec![value])
        };
        rows.map(figure).into()
    }
}

pub(crate) async fn million(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let size = if settings.short { (50, 10_000) } else { (5_000, 1_000_000) };
    Ok(measure(settings, size, None).await?.figures("P8", &[("all tasks run", "<= 200")]))
}

pub(crate) async fn overload(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let size = if settings.short { (200, 20_000) } else { (2_000, 200_000) };
    let calm = measure(settings, size, Some(1)).await?;
    let greedy = measure(settings, size, Some(256)).await?;
    let mut figures = calm.figures("overload", &[]);
    figures.extend(
        greedy.figures("overload", &[("the first task runs", "<= 2"), ("longest operator write", "<= 1")]),
    );
    let ratios = [
        ("launch rate, relative to the calm run", ">= 0.8", calm.seconds / greedy.seconds),
        ("leader peak RSS, relative to the calm run", "<= 1.2", greedy.leader_peak_mb / calm.leader_peak_mb),
    ];
    figures
        .extend(ratios.map(|(what, target, ratio)| Figure::of("overload", what, "x", target, vec![ratio])));
    Ok(figures)
}

/// Launches all tasks on a new cluster, with this many concurrent requests or else through the SDK's driver.
async fn measure(
    settings: &Settings,
    (agents, tasks): (usize, usize),
    requests: Option<usize>,
) -> anyhow::Result<Measurement> {
    let _lock = MachineLock::exclusive()?;
    let (_, max_files) = getrlimit(Resource::RLIMIT_NOFILE)?;
    let files = 3 * agents as u64 + 100;
    anyhow::ensure!(max_files >= files, "the agents need {files} file descriptors; raise `ulimit -Hn`");
    setrlimit(Resource::RLIMIT_NOFILE, max_files, max_files)?;
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let mut options = Options::new(&settings.executable, dir.path().join("cluster"));
    options.agents = 0;
    options.log = "warn".to_owned();
    options.master_args = settings.master_args();
    let cluster = LocalCluster::start(options)?;
    cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let mut fleet = Command::new(std::env::current_exe()?)
        .args(["simulated-agents", "0", &agents.to_string()])
        .arg(cluster.secret_file())
        .arg(cluster.masters().join(","))
        // As in `reregistration`, only the simulated agents get huge pages.
        .env("MIMALLOC_ALLOW_THP", "1")
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut lines = BufReader::new(fleet.stdout.take().context("capture the agents' output")?).lines();
    loop {
        let line =
            tokio::time::timeout(WAIT_TIMEOUT, lines.next_line()).await.context("register the agents")??;
        if line.context("the agents exited")?.starts_with("100 ") {
            break;
        }
    }
    let leader = cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let address = cluster.masters().swap_remove(leader);
    let pid = |index| cluster.master_pid(index % 3).context("a master exited");
    let fleet_pid = fleet.id().context("the agents exited")?;
    let pids = [pid(leader)?, pid(leader + 1)?, fleet_pid.cast_signed(), std::process::id().cast_signed()];
    let before = pids.map(cpu_time::seconds);
    let (start, mut workload, mut longest_write) = (Instant::now(), Workload::new(tasks), Duration::ZERO);
    let launching = Box::pin(async {
        match requests {
            Some(requests) => workload.run_concurrently(&address, requests).await,
            None => workload.run_with_driver(cluster.masters()).await,
        }
    });
    let result = tokio::select! {
        result = launching => result,
        result = write_weights(&address, &mut longest_write) => result,
        () = tokio::time::sleep(RUN_TIMEOUT) => Err(anyhow::anyhow!("timed out")),
    };
    let seconds = start.elapsed().as_secs_f64();
    result.with_context(|| format!("{} of {tasks} tasks ran\n{}", workload.running, cluster.log_tails()))?;
    let mut cpu_seconds = [0.0; 4];
    for (index, before) in before.into_iter().enumerate() {
        cpu_seconds[index] = cpu_time::seconds(pids[index])? - before?;
    }
    let client = requests.map_or("the SDK".to_owned(), |count| format!("ACCEPT requests {count} at a time"));
    Ok(Measurement {
        description: format!("{tasks} tasks, {agents} simulated agents, {client}"),
        tasks: tasks as f64,
        seconds,
        first_task_seconds: (workload.first_running.context("no task ran")? - start).as_secs_f64(),
        longest_write_seconds: longest_write.as_secs_f64(),
        cpu_seconds,
        leader_peak_mb: peak_rss_mb(pids[0])?,
    })
}

/// Commits operator writes until one fails.
async fn write_weights(leader: &str, longest: &mut Duration) -> anyhow::Result<()> {
    let http = reqwest::Client::builder().no_proxy().build()?;
    for weight in 2..u32::MAX {
        tokio::time::sleep(WRITE_INTERVAL).await;
        let weights = serde_json::json!({"weight_infos": [{"role": "other", "weight": weight}]});
        let call = serde_json::json!({"type": "UPDATE_WEIGHTS", "update_weights": weights});
        let start = Instant::now();
        http.post(format!("http://{leader}/api/v1")).json(&call).send().await?.error_for_status()?;
        *longest = start.elapsed().max(*longest);
    }
    Ok(())
}

pub(crate) fn peak_rss_mb(pid: i32) -> anyhow::Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
    Ok(kib.context("the process has no VmHWM")?.parse::<f64>()? * 1_024.0 / 1e6)
}
