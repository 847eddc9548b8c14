//! What runs during the matrix: the pipeline, the vault, a movable service and a batch job. Also places their roles.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use serde::Deserialize;
use tepui_proto::tepui::operator::Driver;
use tepui_proto::v1::TaskState;
use tepui_testkit::hosts::Site;

use crate::hosts::faults::Fault;
use crate::hosts::runner::wait_for_command;
use crate::hosts::vault::Vault;
use crate::hosts::{Deployment, HostCluster, Pipeline, flights, oracles, wait_for};

const REQUEST_INTERVAL: Duration = Duration::from_millis(200);
/// Both jobs share the vault's role, and so its driver. The page needs large packets, and the service needs its disk.
const SERVICE: &str = "
    name = 'web'
    kind = 'service'
    role = 'vault'
    ports = ['http']
    health.http = '/page'
    shutdown_delay = '0s'
    update.min_healthy_time = '0s'
    command = '''
        head -c 4000 /dev/zero > page
        python3 -m http.server $PORT 2>/dev/null &
        while sleep 1; do echo > beat || exit 1; done'''";
const BATCH_JOB: &str = "
    generate_name = 'probe-'
    kind = 'batch'
    role = 'vault'
    retries = 3
    command = 'true'";

/// What the broken host holds, besides the master, the receiver and the volume that every host has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    Leader,
    /// Nothing else.
    Standby,
    StreamDriver,
    /// The receiver that the sender uses.
    Receiver,
    JobDriver,
    Service,
    /// All of them but the standby.
    All,
}

#[derive(Deserialize)]
struct Endpoint {
    host: String,
    port: u16,
}

pub(super) struct Workloads {
    pub(super) pipeline: Pipeline,
    pub(super) log_dir: PathBuf,
    vault: Vault,
    previous_victim: Option<usize>,
}

impl Role {
    fn includes(self, other: Self) -> bool {
        self == other || self == Self::All
    }
}

impl Workloads {
    pub(super) async fn start(site: &Arc<Site>) -> anyhow::Result<Self> {
        let deployment = Deployment { has_drives: true, has_clocks: true, ..Deployment::default() };
        let mut pipeline = Pipeline::start_with(site, deployment).await?;
        pipeline.feed_every(REQUEST_INTERVAL, flights::generate_short_days()).await?;

        let cluster = &pipeline.cluster;
        cluster.run_job(SERVICE)?;
        let vault = Vault::start(site, cluster).await?;
        fs::write(cluster.workstation.path("/srv/probe.toml"), BATCH_JOB)?;

        let workloads = Self { pipeline, log_dir: site.dir().join("logs"), vault, previous_victim: None };
        workloads.check_stream().await?;
        workloads.check_jobs().await?;
        Ok(workloads)
    }

    pub(super) fn cluster(&self) -> &HostCluster {
        &self.pipeline.cluster
    }

    /// Returns a host that has this role and none of the others, after as few moves as possible.
    pub(super) async fn place(&mut self, role: Role, fault: Fault) -> anyhow::Result<usize> {
        let mut holders = Vec::new();
        for movable in [Role::JobDriver, Role::Service, Role::StreamDriver, Role::Leader] {
            holders.push((movable, self.locate(movable).await?));
        }
        let list_misplaced = |victim: usize| -> Vec<Role> {
            let wrong = holders.iter().filter(|(held, host)| role.includes(*held) != (*host == victim));
            wrong.map(|(held, _host)| *held).collect()
        };

        let mut candidates: Vec<usize> = (0..HostCluster::HOSTS).collect();
        candidates.retain(|&host| Some(host) != self.previous_victim);
        candidates.retain(|&host| fault.is_possible_on(&mut self.pipeline.cluster.hosts[host]));
        let victim =
            candidates.into_iter().min_by_key(|&host| list_misplaced(host).len()).context("no host")?;
        self.previous_victim = Some(victim);

        let choose_host = |held| if role.includes(held) { victim } else { (victim + 1) % HostCluster::HOSTS };
        for held in list_misplaced(victim) {
            Box::pin(self.move_role(held, choose_host(held)))
                .await
                .with_context(|| format!("move {held:?}"))?;
        }

        self.pipeline.wait_until_healthy().await?;
        oracles::follow_advice(self.cluster()).await?;
        self.check_stream().await?;
        self.pipeline.use_receiver(choose_host(Role::Receiver));
        // The fault comes at any point of the batch interval and of the heartbeats.
        tokio::time::sleep(Duration::from_millis(rand::random_range(500..1_500))).await;

        for &(held, _earlier_host) in &holders {
            let is_on_victim = self.locate(held).await? == victim;
            anyhow::ensure!(is_on_victim == role.includes(held), "{held:?} moved without a fault");
        }
        Ok(victim)
    }

    /// The progress oracle of the stream: new records are committed, and new rows are in the table.
    pub(super) async fn check_stream(&self) -> anyhow::Result<()> {
        let since = SystemTime::now();
        let has_output = async || self.pipeline.list_output_times(since)?.pop().context("there is none");
        wait_for_command("a new row", has_output).await?;
        oracles::check_progress(&self.pipeline).await
    }

    /// The progress oracle of the jobs: each listed endpoint serves, and a new batch job succeeds.
    pub(super) async fn check_jobs(&self) -> anyhow::Result<()> {
        wait_for_command("the service", async || self.fetch_pages()).await?;

        let run = async || self.cluster().cli("job run probe.toml --wait --wait-timeout 10s");
        wait_for_command("a batch job", run).await.map(drop)
    }

    /// Returns the task IDs of the stream's executors on the other hosts.
    pub(super) async fn list_receivers_beside(&self, host: usize) -> anyhow::Result<BTreeSet<String>> {
        let driver = self.find_driver(Role::StreamDriver).await?;
        let mut tasks = self.cluster().operator.get_tasks().await?.tasks;
        tasks.retain(|task| task.framework_id == driver.framework_id && task.task_id != driver.task_id);
        tasks.retain(|task| task.state() == TaskState::TaskRunning);
        tasks.retain(|task| task.agent_id.as_ref() != Some(&self.cluster().agent_ids[host]));

        anyhow::ensure!(!tasks.is_empty(), "the other hosts have no receiver");
        Ok(tasks.into_iter().filter_map(|task| task.task_id?.value).collect())
    }

    pub(super) async fn check_still_running(&self, task_ids: &BTreeSet<String>) -> anyhow::Result<()> {
        let tasks = wait_for("the tasks", async || self.cluster().list_tasks().await).await?;
        let live: BTreeSet<String> = tasks.into_iter().filter_map(|task| task.task_id?.value).collect();

        let lost: Vec<&String> = task_ids.difference(&live).collect();
        anyhow::ensure!(lost.is_empty(), "healthy hosts lost {lost:?}");
        Ok(())
    }

    /// Waits for the recovery, and applies the safety oracle to the volumes and to the output so far.
    pub(super) async fn verify(&mut self) -> anyhow::Result<()> {
        self.pipeline.wait_until_healthy().await?;
        self.vault.verify(None).await?;
        self.check_stream().await?;
        self.pipeline.verify_closed_windows().context("the safety oracle failed")
    }

    /// Ends the input, and applies the safety oracle to all of it.
    pub(super) async fn recount(&mut self) -> anyhow::Result<String> {
        let rows = self.pipeline.verify_table().await?;
        let dead_letters = self.pipeline.verify_dead_letters()?;
        let records = self.pipeline.count_sent();
        Ok(format!("{records} records, {rows} rows, {dead_letters} dead letters; 0 lost, 0 duplicated"))
    }

    async fn locate(&self, role: Role) -> anyhow::Result<usize> {
        wait_for_command(&format!("the host of {role:?}"), async || self.find_host(role).await).await
    }

    async fn find_host(&self, role: Role) -> anyhow::Result<usize> {
        let cluster = self.cluster();
        match role {
            Role::Leader => cluster.find_leader().await,
            Role::StreamDriver => self.pipeline.find_driver().await,
            Role::JobDriver => {
                let agent_id = self.find_driver(role).await?.agent_id.context("it has no agent")?;
                cluster.agent_ids.iter().position(|id| *id == agent_id).context("its agent is unknown")
            }
            Role::Service => match self.list_endpoints()?.as_slice() {
                [endpoint] => cluster.find_host(&endpoint.host),
                endpoints => anyhow::bail!("it has {} endpoints", endpoints.len()),
            },
            Role::Standby | Role::Receiver | Role::All => anyhow::bail!("{role:?} has no single host"),
        }
    }

    /// Restarts a task while only one agent takes new ones, because a constraint would also forbid a failover.
    async fn move_role(&self, role: Role, host: usize) -> anyhow::Result<()> {
        let cluster = self.cluster();
        if role == Role::Leader {
            return wait_for_command("the transfer", async || cluster.move_leader(host).await).await;
        }

        let mut others = cluster.agent_ids.clone();
        others.remove(host);
        for agent_id in &others {
            cluster.operator.deactivate_agent(agent_id.clone()).await?;
        }

        if role == Role::Service {
            wait_for_command("the job driver", async || cluster.cli("job restart web")).await?;
        } else {
            cluster.operator.restart_driver(name_of(&self.find_driver(role).await?), None).await?;
        }
        let has_arrived = async || {
            anyhow::ensure!(
                self.find_host(role).await? == host,
                "it is not on {}",
                cluster.hosts[host].name()
            );
            Ok(())
        };
        wait_for_command("the move", has_arrived).await?;

        for agent_id in others {
            cluster.operator.reactivate_agent(agent_id).await?;
        }
        Ok(())
    }

    async fn find_driver(&self, role: Role) -> anyhow::Result<Driver> {
        let wants_stream = role == Role::StreamDriver;
        let mut drivers = self.cluster().operator.get_drivers(None).await?.into_iter();
        drivers
            .find(|driver| (name_of(driver) == self.pipeline.job_name) == wants_stream)
            .context("no driver")
    }

    fn list_endpoints(&self) -> anyhow::Result<Vec<Endpoint>> {
        Ok(serde_json::from_str(&self.cluster().cli("job endpoints web --output json")?)?)
    }

    fn fetch_pages(&self) -> anyhow::Result<()> {
        let endpoints = self.list_endpoints()?;
        anyhow::ensure!(!endpoints.is_empty(), "it has no endpoint");

        for Endpoint { host, port } in endpoints {
            self.cluster()
                .shell(&format!("curl -fsS --max-time 2 -o /dev/null http://{host}:{port}/page"))?;
        }
        Ok(())
    }
}

fn name_of(driver: &Driver) -> &str {
    driver.spec.as_ref().map_or("", |spec| spec.name())
}
