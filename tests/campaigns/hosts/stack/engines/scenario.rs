//! The steps that every application goes through. A host stays off until the stream has resumed, and no command repairs
//! anything.
//!
//! | Host | Has | Loses power |
//! |---|---|---|
//! | 1 | the NameNode, or a TaskManager | never |
//! | 2 | the driver, and then the first replacement of a worker | second |
//! | 3 | the leader, and an executor or TaskManager | first |

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tepui_proto::tepui::operator::DriverState;
use tepui_proto::v1::{Task, TaskState};
use tepui_std_ext::clock::unix_time_ms;
use tepui_testkit::hosts::{Host, Site};

use super::gap::{Gap, Startup};
use super::{Application, Installations, SCRIPTS_DIR};
use crate::hosts::stack::terminal::{Terminal, install_programs, locate_source};
use crate::hosts::stack::{STEP_TIMEOUT, wait_long_for};
use crate::hosts::{Deployment, HostCluster, copy, link_or_copy, wait_for};

const STABLE_HOST: usize = 0;
const DRIVER_HOST: usize = 1;
const LEADER_HOST: usize = 2;
const ALL_HOSTS: [usize; 3] = [STABLE_HOST, DRIVER_HOST, LEADER_HOST];

/// As in the scripts.
const DRIVER_NAME: &str = "proof";
const DRIVER_PREFIX: &str = "proof.g";
const DRIVER_READY_TEXT: &str = "subscribed to ";
/// The precision of the gap's parts.
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostFault {
    PowerCut,
    HungDisk,
    /// Its links drop the packets above 1,400 bytes.
    BlackHole,
}

/// Runs an application through both cuts, and prints a line for each step.
///
/// # Errors
/// If the stream does not resume, the driver restarts needlessly, or the recount finds a difference.
pub async fn run(
    site: &Arc<Site>,
    application: &'static Application,
    installations: &Installations,
) -> anyhow::Result<()> {
    let mut scenario = Box::pin(Scenario::deploy(site, application, installations, false)).await?;
    let outcome = Box::pin(scenario.run()).await;
    outcome.with_context(|| scenario.cluster.describe())
}

/// Runs an application through one fault of its driver's host, which stays until after the recount.
///
/// # Errors
/// As for [`run`], or if `tepui status` does not name the host.
pub async fn run_with_fault(
    site: &Arc<Site>,
    application: &'static Application,
    installations: &Installations,
    fault: HostFault,
) -> anyhow::Result<()> {
    let has_drives = fault == HostFault::HungDisk;
    let mut scenario = Box::pin(Scenario::deploy(site, application, installations, has_drives)).await?;
    let outcome = Box::pin(scenario.run_with_fault(fault)).await;
    outcome.with_context(|| scenario.cluster.describe())
}

struct Scenario {
    application: &'static Application,
    cluster: HostCluster,
    terminal: Terminal,
    /// The hosts whose agents are not deactivated.
    offered: BTreeSet<usize>,
    began_at: Instant,
}

impl Scenario {
    async fn deploy(
        site: &Arc<Site>,
        application: &'static Application,
        installations: &Installations,
        has_drives: bool,
    ) -> anyhow::Result<Self> {
        let agent_flags = "--image-dir /run/shared --image-pulls=false";
        let cluster =
            HostCluster::deploy_with(site, Deployment { agent_flags, has_drives, ..Deployment::default() })
                .await?;
        let terminal = Terminal::open(site, &cluster)?;

        let scenario =
            Self { application, cluster, terminal, offered: ALL_HOSTS.into(), began_at: Instant::now() };
        scenario.install(installations)?;
        Ok(scenario)
    }

    fn install(&self, installations: &Installations) -> anyhow::Result<()> {
        let terminal = &self.terminal.host;
        let engine = installations.engines.join(self.application.engine).canonicalize()?;
        for host in self.cluster.hosts.iter().chain([terminal]) {
            install_programs(&installations.stack, host)?;
        }

        let agents = if self.application.has_image { &[] } else { self.cluster.hosts.as_slice() };
        for host in agents.iter().chain([terminal]) {
            link_or_copy(&engine, &host.path("/srv/engine"))?;
        }
        for name in self.application.extras {
            link_or_copy(&installations.engines.join(name), &terminal.path("/srv").join(name))?;
        }

        copy(&[], &locate_source("examples"), &terminal.path("/srv/applications"))?;
        copy(&[], &locate_source(SCRIPTS_DIR), &terminal.path("/srv/scripts"))?;
        if let Some(sources) = std::env::var_os("TEPUI_JVM_SOURCES") {
            copy(&[], Path::new(&sources), &terminal.path("/srv/jvm"))?;
        }
        Ok(())
    }

    async fn run(&mut self) -> anyhow::Result<()> {
        self.start_services().await?;
        self.submit().await?;

        self.cut_leader().await?;
        self.cluster.hosts[LEADER_HOST].power_on()?;
        self.cluster.wait_until_healthy().await?;
        self.run_step("wait_for_services").await?;
        self.wait_for_workers().await?;

        self.break_driver_host(HostFault::PowerCut).await?;
        self.recount().await?;
        Ok(())
    }

    async fn run_with_fault(&mut self, fault: HostFault) -> anyhow::Result<()> {
        self.start_services().await?;
        self.submit().await?;
        self.offer_only(&ALL_HOSTS).await?;

        self.break_driver_host(fault).await?;
        let host = self.cluster.hosts[DRIVER_HOST].address();
        let is_named = async || {
            let status: serde_json::Value =
                serde_json::from_str(&self.terminal.administer("status -o json").await?)?;
            anyhow::ensure!(status["problems"].to_string().contains(&host), "{status}");
            Ok(())
        };
        wait_for("a problem that names the host", is_named).await?;
        self.recount().await
    }

    async fn recount(&self) -> anyhow::Result<()> {
        let recount = self.run_step("recount").await?;
        self.report(recount.trim());

        let drivers = self.cluster.operator.get_drivers(Some(DRIVER_NAME)).await?;
        let generation = drivers.first().context("the driver is gone")?.generation();
        anyhow::ensure!(generation == 2, "one fault of the driver's host led to generation {generation}");
        Ok(())
    }

    async fn start_services(&mut self) -> anyhow::Result<()> {
        self.run_step("prepare").await?;
        self.offer_only(&[STABLE_HOST]).await?;
        self.run_step("start_single_services").await?;

        for host in ALL_HOSTS {
            self.offer_only(&[host]).await?;
            self.run_step("prepare_agent").await?;
        }

        self.offer_only(&ALL_HOSTS).await?;
        self.run_step("start_replicated_services").await?;
        self.report("the services are ready");
        Ok(())
    }

    async fn submit(&mut self) -> anyhow::Result<()> {
        for step in ["feed", "observe"] {
            let command = self.describe_step(step);
            self.terminal.host.start(step, &command)?;
        }

        self.offer_only(&[DRIVER_HOST]).await?;
        self.run_step("submit").await?;
        wait_for("the driver", async || self.find_driver().await).await?;
        // The driver's JVM needs seconds before it asks for offers.
        self.offer_only(self.application.worker_hosts).await?;

        self.wait_for_workers().await?;
        self.report("the stream runs");
        Ok(())
    }

    /// Waits until all workers have registered, and the stream runs.
    async fn wait_for_workers(&self) -> anyhow::Result<()> {
        let has_workers = async || {
            let tasks = self.cluster.list_tasks().await?;
            let ready = tasks.iter().filter(|task| self.has_logged(task, self.application.worker_ready_text));
            anyhow::ensure!(ready.count() == self.application.worker_hosts.len(), "some are starting");
            Ok(())
        };
        wait_long_for("the workers", has_workers).await?;
        self.wait_for_new_output().await
    }

    async fn cut_leader(&mut self) -> anyhow::Result<()> {
        self.offer_only(&[DRIVER_HOST, LEADER_HOST]).await?;
        self.move_leader(LEADER_HOST).await?;
        let driver = self.find_driver().await?;
        anyhow::ensure!(self.find_host(&driver) == Some(DRIVER_HOST), "the driver has moved: {driver:?}");

        let gap = self.break_host(LEADER_HOST, HostFault::PowerCut).await?;
        self.report(&format!("power cut of the leader's host: {gap}"));
        anyhow::ensure!(self.find_driver().await?.task_id == driver.task_id, "the driver was restarted");

        self.offer_only(&ALL_HOSTS).await?;
        Ok(())
    }

    async fn break_driver_host(&mut self, fault: HostFault) -> anyhow::Result<()> {
        self.move_leader(STABLE_HOST).await?;
        let driver = self.find_driver().await?;
        anyhow::ensure!(self.find_host(&driver) == Some(DRIVER_HOST), "the driver has moved: {driver:?}");

        let gap = self.break_host(DRIVER_HOST, fault).await?;
        self.report(&format!("{fault:?} on the driver's host: {gap}"));
        Ok(())
    }

    /// Breaks a host, and follows the replacements until the stream has resumed.
    async fn break_host(&mut self, victim: usize, fault: HostFault) -> anyhow::Result<Gap> {
        let before = self.cluster.list_tasks().await?;
        let loses = |prefix: &str| {
            before.iter().any(|task| get_id(task).starts_with(prefix) && self.find_host(task) == Some(victim))
        };
        let loses_driver = loses(DRIVER_PREFIX);
        anyhow::ensure!(
            fault != HostFault::PowerCut || loses(self.application.worker_prefix),
            "the host has no worker"
        );
        let old_ids: BTreeSet<&str> = before.iter().map(get_id).collect();

        let host = &mut self.cluster.hosts[victim];
        match fault {
            HostFault::PowerCut => host.unplug()?,
            HostFault::HungDisk => host.drive()?.hang()?,
            HostFault::BlackHole => host.drop_packets_above(1400)?,
        }
        let cut_at = Instant::now();
        let mut stale_until_ms = unix_time_ms();
        if fault == HostFault::PowerCut {
            host.power_off()?;
        }

        let max_lease = Duration::from_secs(self.application.exclusive_lease_secs);
        let mut lease = Duration::ZERO;
        let mut driver = Startup::default();
        let mut worker = Startup::default();
        // A driver on a host that is still alive may produce output until it is replaced.
        let mut has_old_driver = fault != HostFault::PowerCut;
        while has_old_driver || self.read_newest_output_ms() <= stale_until_ms {
            if has_old_driver && driver.ready.is_some() {
                has_old_driver = false;
                stale_until_ms = unix_time_ms();
            }

            anyhow::ensure!(cut_at.elapsed() < STEP_TIMEOUT, "no output resumed: {driver:?}, {worker:?}");
            if loses_driver && driver.placed.is_none() {
                let now = cut_at.elapsed();
                lease = self.read_remaining_lease().await.map_or(lease, |remaining| now + remaining);
            }

            // A master that does not respond in time is asked again in the next round.
            if has_old_driver || worker.running.is_none() || worker.ready.is_none() {
                let tasks = self.cluster.list_tasks().await.unwrap_or_default();
                for task in tasks.iter().filter(|task| !old_ids.contains(get_id(task))) {
                    if get_id(task).starts_with(DRIVER_PREFIX) {
                        self.observe(task, DRIVER_READY_TEXT, cut_at, &mut driver);
                    } else if get_id(task).starts_with(self.application.worker_prefix) {
                        self.observe(task, self.application.worker_ready_text, cut_at, &mut worker);
                    }
                }
            }
            tokio::time::sleep(OBSERVATION_INTERVAL).await;
        }

        let whole = cut_at.elapsed();
        if !loses_driver {
            return Ok(Gap::divide(whole, Duration::ZERO, &[worker]));
        }

        anyhow::ensure!(driver.ready.is_some(), "no new driver has logged `{DRIVER_READY_TEXT}`");
        Ok(Gap::divide(whole, lease.min(max_lease), &[driver, worker]))
    }

    /// Returns for how much longer the first driver's lease certainly lasts, unless it has ended. It began at the last
    /// renewal, before the cut.
    async fn read_remaining_lease(&self) -> Option<Duration> {
        let drivers = self.cluster.operator.get_drivers(Some(DRIVER_NAME)).await.ok()?;
        let driver = drivers.first().filter(|driver| driver.generation() == 1)?;
        let is_running = driver.state() == DriverState::DriverRunning;
        driver.next_launch_in_ms.map(Duration::from_millis).or(is_running.then_some(Duration::ZERO))
    }

    fn observe(&self, task: &Task, ready_text: &str, cut_at: Instant, startup: &mut Startup) {
        let now = cut_at.elapsed();
        startup.placed.get_or_insert(now);
        if task.state() == TaskState::TaskRunning {
            startup.running.get_or_insert(now);
        }
        if startup.ready.is_none() && self.has_logged(task, ready_text) {
            startup.ready = Some(now);
        }
    }

    fn has_logged(&self, task: &Task, text: &str) -> bool {
        let Some(host) = self.find_host(task) else { return false };
        let sandboxes = list_sandboxes(&self.cluster.hosts[host], task);
        let mut logs = sandboxes.iter().flat_map(|sandbox| [sandbox.join("stdout"), sandbox.join("stderr")]);
        logs.any(|log| fs::read_to_string(log).is_ok_and(|content| content.contains(text)))
    }

    /// Returns when the newest record in the output was created, or 0.
    fn read_newest_output_ms(&self) -> u64 {
        let text = fs::read_to_string(self.terminal.host.path("/srv/newest")).unwrap_or_default();
        text.trim().parse().unwrap_or_default()
    }

    async fn wait_for_new_output(&self) -> anyhow::Result<()> {
        let now_ms = unix_time_ms();
        let check = async || {
            anyhow::ensure!(self.read_newest_output_ms() > now_ms, "it has only older records");
            Ok(())
        };
        wait_long_for("the stream's output", check).await
    }

    /// Makes a host the leader, and waits until the stream has got past the change.
    async fn move_leader(&self, host: usize) -> anyhow::Result<()> {
        wait_for("a transfer", async || self.cluster.move_leader(host).await).await?;
        self.wait_for_new_output().await?;

        // An overloaded machine may have caused an election meanwhile.
        let is_leading = async || {
            self.cluster.move_leader(host).await?;
            anyhow::ensure!(self.cluster.find_leader().await? == host, "another master leads");
            Ok(())
        };
        wait_for("the leader", is_leading).await
    }

    /// Directs new tasks to these hosts. Running tasks are not affected.
    async fn offer_only(&mut self, hosts: &[usize]) -> anyhow::Result<()> {
        let wanted: BTreeSet<usize> = hosts.iter().copied().collect();
        for &host in self.offered.difference(&wanted) {
            self.cluster.operator.deactivate_agent(self.cluster.agent_ids[host].clone()).await?;
        }
        for &host in wanted.difference(&self.offered) {
            self.cluster.operator.reactivate_agent(self.cluster.agent_ids[host].clone()).await?;
        }

        self.offered = wanted;
        Ok(())
    }

    async fn find_driver(&self) -> anyhow::Result<Task> {
        let mut tasks = wait_for("the tasks", async || self.cluster.list_tasks().await).await?;
        tasks.retain(|task| get_id(task).starts_with(DRIVER_PREFIX));
        anyhow::ensure!(tasks.len() == 1, "{} drivers are running", tasks.len());
        Ok(tasks.remove(0))
    }

    fn find_host(&self, task: &Task) -> Option<usize> {
        self.cluster.agent_ids.iter().position(|id| Some(id) == task.agent_id.as_ref())
    }

    async fn run_step(&self, step: &str) -> anyhow::Result<String> {
        self.terminal.run(&self.describe_step(step)).await
    }

    fn describe_step(&self, step: &str) -> String {
        format!("bash scripts/step.sh {} {step}", self.application.name)
    }

    fn report(&self, text: &str) {
        let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let load = load.split(' ').next().unwrap_or_default();
        eprintln!("{} after {:.0?}, at load {load}: {text}", self.application.name, self.began_at.elapsed());
    }
}

pub(super) fn get_id(task: &Task) -> &str {
    task.task_id.as_ref().map_or("", |id| id.value())
}

fn list_sandboxes(host: &Host, task: &Task) -> Vec<PathBuf> {
    let agent = task.agent_id.as_ref().map_or("", |id| id.value());
    let framework = task.framework_id.as_ref().map_or("", |id| id.value());
    let runs =
        format!("/var/lib/tepui/agent/slaves/{agent}/frameworks/{framework}/executors/{}/runs", get_id(task));
    fs::read_dir(host.path(&runs)).into_iter().flatten().flatten().map(|run| run.path()).collect()
}
