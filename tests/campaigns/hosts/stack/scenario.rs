//! The steps that every system goes through. After a power cut, the scenario only reads: no command repairs anything.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use tepui_proto::v1::{Task, TaskState};
use tepui_testkit::hosts::Site;

use super::client::{self, Client};
use super::majority::{MajorityWatch, count_down};
use super::system::{POSTGRES_SERVICE, Program, Service, System};
use super::terminal::{Terminal, install_programs};
use super::wait_long_for;
use crate::hosts::HostCluster;

/// Spares two cores the optimizing compiler of several JVMs.
const JVM_FLAGS: &str = "-XX:TieredStopAtLevel=1";

/// Starts a system as the guide does, with the programs that `.ci/stack` has installed in `programs`. Then updates it,
/// drains each host, and cuts the power of each host and of all. Prints a line for each step.
///
/// # Errors
/// If a planned step takes down two instances of a service, the system does not recover, an acknowledged write is lost,
/// or the stream's table differs from its topic.
pub async fn run(site: &Arc<Site>, system: &'static System, programs: &Path) -> anyhow::Result<()> {
    let cluster = HostCluster::deploy(site).await?;
    let terminal = Terminal::open(site, &cluster)?;
    for host in cluster.hosts.iter().chain([&terminal.host]) {
        install_programs(programs, host)?;
    }

    let mut scenario =
        Scenario { system, cluster, terminal, services: Vec::new(), step_began_at: Instant::now() };
    let outcome = Box::pin(scenario.run()).await;
    outcome.with_context(|| {
        format!("{}\n{}", scenario.cluster.describe(), scenario.terminal.describe(system.jobs))
    })
}

struct Scenario {
    system: &'static System,
    cluster: HostCluster,
    terminal: Terminal,
    services: Vec<PlacedService>,
    step_began_at: Instant,
}

struct PlacedService {
    service: &'static Service,
    /// Where the instances first ran, which is where they must stay.
    addresses: Vec<SocketAddr>,
}

impl Scenario {
    async fn run(&mut self) -> anyhow::Result<()> {
        self.start_jobs().await?;
        let client = Client::new(self.system.client, &self.services[0].addresses);
        client.start_writing(&mut self.terminal)?;
        self.finish_step("start").await?;

        self.take_planned_steps().await?;
        for index in 0..HostCluster::HOSTS {
            self.cut_power_of_one(index).await?;
        }
        self.cut_power_of_all().await?;

        client::stop_writing(&self.terminal).await?;
        self.verify(&client).await?;

        for command in self.system.guide_commands {
            command.run(&self.terminal).await?;
        }
        Ok(())
    }

    async fn start_jobs(&mut self) -> anyhow::Result<()> {
        for edit in self.system.edits {
            self.terminal.edit(edit)?;
        }

        for &job in self.system.jobs {
            if self.system.stream == Some(job) {
                // With `--wait`, this would wait for the first message.
                self.terminal.run(&format!("tepui job run examples/{job}.toml")).await?;
                continue;
            }
            self.terminal.set_variable(job, "JAVA_TOOL_OPTIONS", JVM_FLAGS)?;
            self.terminal.set_variable(job, "OPENSEARCH_JAVA_OPTS", JVM_FLAGS)?;
            self.terminal.run(&format!("tepui job run examples/{job}.toml --wait")).await?;
        }

        for service in self.system.services {
            let list = async || {
                let addresses = self.terminal.list_endpoints(service)?;
                anyhow::ensure!(addresses.len() == service.instances, "listed are {addresses:?}");
                Ok(addresses)
            };
            let addresses = wait_long_for(service.name, list).await?;
            self.services.push(PlacedService { service, addresses });
        }
        Ok(())
    }

    async fn take_planned_steps(&mut self) -> anyhow::Result<()> {
        let watches: Vec<MajorityWatch> =
            self.services.iter().map(|placed| MajorityWatch::start(placed.addresses.clone())).collect();

        for service in self.system.services {
            self.update(service).await?;
        }
        // Each drain begins while the previous host's instances still start, so that only Tepui keeps the majority.
        for index in 0..HostCluster::HOSTS {
            self.drain(index).await?;
        }
        self.finish_step("return from the drains").await?;

        for (service, watch) in self.system.services.iter().zip(watches) {
            let most_down = watch.finish().await?;
            anyhow::ensure!(most_down == 1, "{most_down} instances of {} were down at once", service.name);
        }
        let failed = client::count_failed(&client::list_acknowledged(&self.terminal)?);
        anyhow::ensure!(
            failed == 0 || !self.system.is_always_writable,
            "{failed} writes failed in planned steps"
        );
        Ok(())
    }

    async fn update(&mut self, service: &Service) -> anyhow::Result<()> {
        let name = service.name;
        let old_tasks = self.list_task_ids(name).await?;
        self.terminal.set_variable(name, "REVISION", "2")?;
        self.terminal.run(&format!("tepui job run examples/{name}.toml --wait")).await?;

        let new_tasks = self.list_task_ids(name).await?;
        anyhow::ensure!(
            new_tasks.len() == service.instances && new_tasks.is_disjoint(&old_tasks),
            "{old_tasks:?} became {new_tasks:?}"
        );
        self.finish_step(&format!("update of {name}")).await
    }

    async fn drain(&mut self, index: usize) -> anyhow::Result<()> {
        let ip = self.cluster.hosts[index].ip();
        self.terminal.administer(&format!("agents drain {ip} --wait")).await?;

        let all = self.services.iter().flat_map(|placed| &placed.addresses);
        let here: Vec<SocketAddr> = all.copied().filter(|address| address.ip() == ip).collect();
        anyhow::ensure!(
            count_down(&here).await == here.len(),
            "one of {here:?} still serves after the drain"
        );
        self.wait_for_writes_without(index).await?;

        self.terminal.administer(&format!("agents reactivate {ip}")).await?;
        self.report(&format!("drain of {ip}"))
    }

    /// The host stays off until the masters have given up its tasks.
    async fn cut_power_of_one(&mut self, index: usize) -> anyhow::Result<()> {
        self.cluster.hosts[index].power_off()?;
        let agent_id = Some(&self.cluster.agent_ids[index]);
        let is_given_up = async || {
            let tasks = self.list_running().await?;
            anyhow::ensure!(
                tasks.iter().all(|task| task.agent_id.as_ref() != agent_id),
                "some count as running"
            );
            Ok(())
        };
        wait_long_for("the loss of the host's tasks", is_given_up).await?;
        self.wait_for_writes_without(index).await?;

        self.cluster.hosts[index].power_on()?;
        self.finish_step(&format!("power cut of {}", self.cluster.hosts[index].ip())).await
    }

    async fn cut_power_of_all(&mut self) -> anyhow::Result<()> {
        // No host may see another one fail.
        for host in &self.cluster.hosts {
            host.unplug()?;
        }
        for host in &mut self.cluster.hosts {
            host.power_off()?;
        }

        for host in &mut self.cluster.hosts {
            host.power_on()?;
        }
        self.finish_step("power cut of all hosts").await
    }

    /// Waits for new writes and their rows, as far as they do not need a single instance on this host.
    async fn wait_for_writes_without(&self, index: usize) -> anyhow::Result<()> {
        let ip = self.cluster.hosts[index].ip();
        let is_down = |placed: &&PlacedService| placed.addresses.iter().all(|address| address.ip() == ip);
        let down: Vec<&PlacedService> = self.services.iter().filter(is_down).collect();
        if down.iter().any(|placed| placed.service.is_needed_for_writes) {
            return Ok(());
        }

        let written = client::wait_for_writes(&self.terminal).await?;
        if down.is_empty() {
            self.wait_for_row(written).await?;
        }
        Ok(())
    }

    /// Waits until every instance serves at its first address, and the writer and the stream make progress.
    async fn finish_step(&mut self, step: &str) -> anyhow::Result<()> {
        self.cluster.wait_until_healthy().await?;
        for placed in &self.services {
            let is_ready = async || {
                anyhow::ensure!(count_down(&placed.addresses).await == 0, "an instance refuses connections");
                let listed = self.terminal.list_endpoints(placed.service)?;
                anyhow::ensure!(
                    listed == placed.addresses,
                    "listed are {listed:?}, not {:?}",
                    placed.addresses
                );
                Ok(())
            };
            wait_long_for(&format!("{} after the {step}", placed.service.name), is_ready).await?;
        }

        self.terminal.host.check_services()?;
        let written =
            client::wait_for_writes(&self.terminal).await.with_context(|| format!("after the {step}"))?;
        self.wait_for_row(written).await.with_context(|| format!("after the {step}"))?;
        self.report(step)
    }

    /// Waits until the stream, if there is one, has copied a number.
    async fn wait_for_row(&self, number: u64) -> anyhow::Result<()> {
        let Some(stream) = self.system.stream else { return Ok(()) };
        let check = async || {
            anyhow::ensure!(self.read_table(stream).await?.contains(&number), "{number} has no row");
            Ok(())
        };
        wait_long_for("the stream", check).await
    }

    async fn verify(&self, client: &Client) -> anyhow::Result<()> {
        let acknowledged = client::list_acknowledged(&self.terminal)?;
        let stored = client.read(&self.terminal, "").await?;
        client::ensure_each_once(&acknowledged, &stored)?;
        eprintln!(
            "{} writes acknowledged, {} stored, none lost or repeated",
            acknowledged.len(),
            stored.len()
        );

        let Some(stream) = self.system.stream else { return Ok(()) };
        let is_exact = async || {
            let rows = self.read_table(stream).await?;
            client::ensure_each_once(&stored, &rows)?;
            anyhow::ensure!(rows == stored, "{} rows for {} messages", rows.len(), stored.len());
            Ok(())
        };
        wait_long_for("the stream's table", is_exact).await?;
        eprintln!("the stream's table has each message once");
        Ok(())
    }

    async fn read_table(&self, table: &str) -> anyhow::Result<Vec<u64>> {
        let postgres = self.services.iter().find(|placed| placed.service.name == POSTGRES_SERVICE.name);
        let client = Client::new(Program::Psql, &postgres.context("no PostgreSQL")?.addresses);
        client.read(&self.terminal, table).await
    }

    async fn list_running(&self) -> anyhow::Result<Vec<Task>> {
        let mut tasks = self.cluster.operator.get_tasks().await?.tasks;
        tasks.retain(|task| task.state() == TaskState::TaskRunning);
        Ok(tasks)
    }

    async fn list_task_ids(&self, job: &str) -> anyhow::Result<BTreeSet<String>> {
        let tasks = wait_long_for("the tasks", async || self.list_running().await).await?;
        let ids = tasks.iter().filter(|task| task.name() == job).filter_map(|task| task.task_id.as_ref());
        Ok(ids.map(|id| id.value().to_owned()).collect())
    }

    fn report(&mut self, step: &str) -> anyhow::Result<()> {
        let acknowledged = client::list_acknowledged(&self.terminal)?;
        eprintln!(
            "{step}: {:.0?}; so far {} writes acknowledged and {} failed",
            self.step_began_at.elapsed(),
            acknowledged.len(),
            client::count_failed(&acknowledged)
        );
        self.step_began_at = Instant::now();
        Ok(())
    }
}
