//! Reconnection storm benchmark (P5): kills the leader of a large fleet of simulated agents with running tasks, and
//! measures the time until all agents and frameworks have re-registered.
//!
//! Readers must never see partial state in the meantime.

use std::collections::BTreeSet;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::Deserialize;
use serde::de::IgnoredAny;
use tepui::cluster::{LocalCluster, Options};
use tepui_proto::v1;
use tepui_sdk::scheduler::Event;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::{Figure, Settings, processor};
use crate::harness::{MachineLock, PATIENCE, TestFramework, eventually, task};

const FRAMEWORKS: usize = 4;
const PROCESSES: usize = 2;
/// Longer than the agents' status update retry interval.
const SETTLED: Duration = Duration::from_secs(12);
/// For how long and how often the new leader's metrics are polled after the kill, as an aggressive monitor would.
const WATCHED: Duration = Duration::from_secs(3);
const EAGER: Duration = Duration::from_secs(1);
/// File descriptors that each master and each agent process needs in addition to the agent connections.
const SPARE_FILES: usize = 1_000;

/// Scale of the benchmark.
#[derive(Clone, Copy)]
struct Size {
    agents: usize,
    tasks: usize,
    rounds: usize,
}

/// An event from a framework or from a process of simulated agents.
#[derive(Debug)]
enum Said {
    Subscribed {
        again: bool,
        at: Instant,
    },
    /// A status update. `first` marks a task's first TASK_RUNNING.
    Update {
        first: bool,
    },
    /// This percentage of one process's agents is registered.
    Part {
        process: usize,
        percent: u32,
        at: Instant,
    },
    Ended(String),
}

fn size(settings: &Settings) -> Size {
    if settings.short {
        return Size { agents: 300, tasks: 3_000, rounds: 1 };
    }
    // Each agent has a connection to each of the three masters.
    let files = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)
        .map_or(1_024, |(_, most)| usize::try_from(most).unwrap_or(usize::MAX));
    let room = files.saturating_sub(SPARE_FILES);
    Size { agents: 10_000.min(room).min(room * PROCESSES / 3), tasks: 100_000, rounds: 5 }
}

pub(super) async fn storm(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let size = size(settings);
    let (_, most) = nix::sys::resource::getrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE)?;
    // Child processes inherit the limit. A low hard limit shows in the reported number of agents.
    nix::sys::resource::setrlimit(nix::sys::resource::Resource::RLIMIT_NOFILE, most, most)?;
    let folder = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let mut options = Options::new(&settings.executable, folder.path().join("cluster"));
    options.agents = 0;
    options.log = "warn".to_owned();
    let mut cluster = LocalCluster::start(options)?;
    cluster.wait_for_leader(PATIENCE).await?;
    let (said, mut heard) = mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    let mut processes = Vec::new();
    for process in 0..PROCESSES {
        let count = size.agents / PROCESSES;
        processes.push(agents(&cluster, process, count, &said, &mut tasks)?);
    }
    let mut back = [0_u32; PROCESSES];
    wait(&mut heard, "agents", |said| {
        if let Said::Part { process, percent, .. } = said {
            back[*process] = *percent;
        }
        back.iter().all(|percent| *percent == 100)
    })
    .await?;
    let launching = Instant::now();
    for number in 0..FRAMEWORKS {
        let framework = TestFramework::subscribe(cluster.masters(), &format!("storm-{number}")).await?;
        tasks.spawn(launch(framework, size.tasks / FRAMEWORKS, said.clone()));
    }
    let mut running = 0;
    wait(&mut heard, "running tasks", |said| {
        running += usize::from(matches!(said, Said::Update { first: true }));
        running == size.tasks
    })
    .await?;
    let launched = launching.elapsed().as_secs_f64();
    let pids: Vec<i32> = processes.iter().filter_map(Child::id).map(u32::cast_signed).collect();
    let mut figures = Samples::default();
    for number in 0..size.rounds {
        // Reading the full state costs as much as a few thousand agents do, so only the first round reads it.
        round(&mut cluster, size, number == 0, &pids, &mut heard, &mut figures).await?;
    }
    drop(processes);
    let at = format!("{} simulated agents, {} tasks, {FRAMEWORKS} frameworks", size.agents, size.tasks);
    let figure =
        |what: &str, unit, target, samples| Figure::of("P5", &format!("{what}; {at}"), unit, target, samples);
    let of = |what: &str, target, samples| figure(what, "ms", target, samples);
    let used = |whose: &str, samples| {
        let what = format!("CPU time of {whose}, leader kill -9 to all agents back");
        figure(&what, "s", "", samples)
    };
    Ok(vec![
        figure("before the first kill: all tasks launched at once, until all run", "s", "", vec![launched]),
        of("leader kill -9 to the first answer of the next one", "", figures.served),
        of("leader kill -9 to half of the agents back", "", figures.half),
        of("leader kill -9 to 99 of 100 agents back", "", figures.most),
        of("leader kill -9 to all agents back", "<= 2000", figures.agents),
        of("leader kill -9 to all frameworks resubscribed", "<= 2000", figures.frameworks),
        used("the living masters together", figures.masters_used),
        used("the processes of agents together", figures.agents_used),
    ])
}

#[derive(Default)]
struct Samples {
    served: Vec<f64>,
    half: Vec<f64>,
    most: Vec<f64>,
    agents: Vec<f64>,
    frameworks: Vec<f64>,
    /// CPU seconds.
    masters_used: Vec<f64>,
    agents_used: Vec<f64>,
}

/// Returns the total CPU seconds that these processes have used so far.
fn used(pids: &[i32]) -> anyhow::Result<f64> {
    pids.iter().map(|pid| processor::seconds(*pid)).sum()
}

async fn round(
    cluster: &mut LocalCluster,
    size: Size,
    whole: bool,
    agent_pids: &[i32],
    heard: &mut mpsc::UnboundedReceiver<Said>,
    samples: &mut Samples,
) -> anyhow::Result<()> {
    // The launches saturate two cores, as does a new leader's deferred work, and updates that are not acknowledged in
    // time are resent. Wait until all of that has settled before killing the leader.
    while let Ok(Some(_)) = tokio::time::timeout(SETTLED, heard.recv()).await {}
    let leader = cluster.wait_for_leader(PATIENCE).await?;
    let others = (0..cluster.masters().len()).filter(|index| *index != leader);
    let master_pids: Vec<i32> = others.filter_map(|index| cluster.master_pid(index)).collect();
    let look = || anyhow::Ok((used(&master_pids)?, used(agent_pids)?));
    let (before, mut after) = (look()?, None);
    let at = cluster.kill_master(leader);
    let reader = read(cluster, size, whole);
    let mut frameworks = Vec::new();
    let [mut agents, mut half, mut most] = [[None; PROCESSES]; 3];
    let all = wait(heard, "re-registration of all agents and frameworks", |said| {
        match said {
            Said::Subscribed { again: true, at } => frameworks.push(*at),
            Said::Part { process, percent: 100, at, .. } => agents[*process] = Some(*at),
            Said::Part { process, percent: 99, at, .. } => most[*process] = Some(*at),
            Said::Part { process, percent: 50, at, .. } => half[*process] = Some(*at),
            _other => {}
        }
        if after.is_none() && agents.iter().all(Option::is_some) {
            after = Some(look());
        }
        frameworks.len() == FRAMEWORKS && agents.iter().all(Option::is_some)
    });
    let (served, all) = tokio::join!(reader, all);
    all.with_context(|| cluster.log_tails())?;
    let ms = |instant: Instant| instant.saturating_duration_since(at).as_secs_f64() * 1_000.0;
    samples.served.push(ms(served.with_context(|| cluster.log_tails())?));
    samples.agents.extend(agents.into_iter().flatten().max().map(ms));
    samples.half.extend(half.into_iter().flatten().max().map(ms));
    samples.most.extend(most.into_iter().flatten().max().map(ms));
    samples.frameworks.extend(frameworks.into_iter().max().map(ms));
    let (masters_used, agents_used) = after.context("not all agents re-registered")??;
    samples.masters_used.push(masters_used - before.0);
    samples.agents_used.push(agents_used - before.1);
    cluster.start_master(leader)?;
    // A master that is still opening its log could not vote in the next round.
    let back = cluster.masters().swap_remove(leader);
    let http = reqwest::Client::builder().no_proxy().build()?;
    eventually("the killed master's restart", || async {
        http.get(format!("http://{back}/health")).send().await.ok()?.error_for_status().ok()
    })
    .await?;
    Ok(())
}

/// Polls the new leader's metrics from its first response on and checks that the counts are complete. With `whole`,
/// also checks `/state`. Returns the time of the first response.
async fn read(cluster: &LocalCluster, size: Size, whole: bool) -> anyhow::Result<Instant> {
    let http = reqwest::Client::builder().no_proxy().build()?;
    let (began, mut first) = (Instant::now(), None);
    while began.elapsed() < WATCHED {
        // Finding the leader is cheap for the masters. Counting this many tasks is not, and would slow down a master
        // that is taking over.
        let leader = cluster.wait_for_leader(PATIENCE).await?;
        let master = cluster.masters().swap_remove(leader);
        let Some(shown) = numbers(&http, &master).await else {
            tokio::time::sleep(Duration::from_millis(20)).await;
            continue;
        };
        let is_first = first.is_none();
        first.get_or_insert_with(Instant::now);
        let number = |name: &str| shown[name].as_f64().unwrap_or(-1.0);
        let tasks = number("master/tasks_running");
        let frameworks = number("master/frameworks_connected") + number("master/frameworks_disconnected");
        anyhow::ensure!(
            tasks == size.tasks as f64 && frameworks >= FRAMEWORKS as f64,
            "a new leader reported {tasks} running tasks and {frameworks} frameworks"
        );
        if is_first && whole {
            whole_state(&http, &master, size).await?;
        }
        tokio::time::sleep(EAGER).await;
    }
    first.context("no new leader responded")
}

/// Returns a master's metrics if it is the leader.
async fn numbers(http: &reqwest::Client, master: &str) -> Option<serde_json::Value> {
    let answer = http.get(format!("http://{master}/metrics/snapshot")).send().await.ok()?;
    let shown: serde_json::Value = answer.error_for_status().ok()?.json().await.ok()?;
    (shown["master/elected"] == 1.0).then_some(shown)
}

/// The parts of `/state` that are counted.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Shown {
    slaves: Vec<IgnoredAny>,
    recovered_slaves: Vec<IgnoredAny>,
    frameworks: Vec<ShownFramework>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ShownFramework {
    tasks: Vec<IgnoredAny>,
}

/// Reads `/state` once and checks that it is complete.
async fn whole_state(http: &reqwest::Client, master: &str, size: Size) -> anyhow::Result<()> {
    let shown: Shown = http.get(format!("http://{master}/state")).send().await?.json().await?;
    let agents = shown.slaves.len() + shown.recovered_slaves.len();
    let tasks: usize = shown.frameworks.iter().map(|one| one.tasks.len()).sum();
    anyhow::ensure!(
        agents == size.agents && tasks == size.tasks,
        "/state of a new leader showed {agents} agents and {tasks} tasks"
    );
    Ok(())
}

/// Starts one process of simulated agents and forwards its progress reports.
fn agents(
    cluster: &LocalCluster,
    process: usize,
    count: usize,
    said: &mpsc::UnboundedSender<Said>,
    tasks: &mut JoinSet<()>,
) -> anyhow::Result<Child> {
    let mut child = Command::new(std::env::current_exe()?)
        .arg("simulated-agents")
        .args([(process * count).to_string(), count.to_string()])
        .arg(cluster.secret_file())
        .arg(cluster.masters().join(","))
        // Request huge pages on hosts that grant them only on request: without them, page lookups take a quarter of the
        // agents' time. The masters run with default settings.
        .env("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1")
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .context("start simulated agents")?;
    let mut lines =
        BufReader::new(child.stdout.take().context("capture the stdout of the simulated agents")?).lines();
    let said = said.clone();
    tasks.spawn(async move {
        while let Ok(Some(line)) = lines.next_line().await {
            let at = Instant::now();
            let mut words = line.split(' ');
            let percent = words.next().and_then(|word| word.parse().ok());
            if let Some(percent) = percent {
                let _ = said.send(Said::Part { process, percent, at });
            }
        }
        let _ = said.send(Said::Ended(format!("agent process {process}")));
    });
    Ok(child)
}

/// Launches `total` tasks, a share on each agent's offer. Then stays subscribed and declines all offers.
async fn launch(mut framework: TestFramework, total: usize, said: mpsc::UnboundedSender<Said>) {
    let name = framework.id.value().to_owned();
    let mut launched = 0;
    let mut running = BTreeSet::new();
    // Small, so that every agent gets tasks.
    const PER_OFFER: usize = 10;
    loop {
        let event = match framework.next().await {
            Ok(event) => event,
            Err(error) => {
                let _ = said.send(Said::Ended(format!("framework {name}: {error}")));
                return;
            }
        };
        match event {
            Event::Subscribed { again, .. } => {
                let _ = said.send(Said::Subscribed { again, at: Instant::now() });
            }
            Event::Update(status) if status.state().is_terminal() => {
                let _ = said.send(Said::Ended(format!(
                    "a task ({}: {})",
                    status.state().as_str_name(),
                    status.message()
                )));
            }
            Event::Update(status) => {
                let is_running = status.state() == v1::TaskState::TaskRunning;
                let first = is_running && status.task_id.is_some_and(|id| running.insert(id.value));
                let _ = said.send(Said::Update { first });
            }
            Event::Offers(offers) => {
                for offer in offers {
                    let count = PER_OFFER.min(total - launched);
                    let tasks = (launched..launched + count)
                        .map(|number| v1::TaskInfo {
                            agent_id: offer.agent_id.clone(),
                            ..task(&format!("t{number}"), "sleep")
                        })
                        .collect();
                    launched += count;
                    let refuse_seconds = Some(if launched < total { 0.1 } else { 86_400.0 });
                    let operation = v1::offer::Operation {
                        r#type: Some(v1::offer::operation::Type::Launch as i32),
                        launch: Some(v1::offer::operation::Launch { task_infos: tasks }),
                        ..v1::offer::Operation::default()
                    };
                    let filters = Some(v1::Filters { refuse_seconds });
                    let ids = offer.id.into_iter().collect();
                    let sent = match count {
                        0 => framework.handle.decline(ids, refuse_seconds).await,
                        _ => framework.handle.accept(ids, vec![operation], filters).await,
                    };
                    if sent.is_err() {
                        return;
                    }
                }
            }
            _other => {}
        }
    }
}

async fn wait(
    heard: &mut mpsc::UnboundedReceiver<Said>,
    what: &str,
    mut until: impl FnMut(&Said) -> bool,
) -> anyhow::Result<()> {
    let waiting = async {
        while let Some(said) = heard.recv().await {
            if let Said::Ended(who) = &said {
                anyhow::bail!("{who} terminated unexpectedly");
            }
            if until(&said) {
                break;
            }
        }
        Ok(())
    };
    tokio::time::timeout(PATIENCE * 3, waiting)
        .await
        .with_context(|| format!("timed out waiting for {what}"))?
}
