//! A new cluster for one measurement: three masters with the default timers, and agents that are ready for work.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use tempfile::TempDir;
use tepui::cluster::{LocalCluster, Options};
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::response::GetRaft;
use tepui_testkit::run_command;
use tepui_tests::harness::{self, WAIT_TIMEOUT, Watchdog, eventually};

use super::{CheckpointLocation, Settings};

/// A quiet stream gives its executors back after about 30 seconds.
const SCALE_DOWN_TIMEOUT: Duration = Duration::from_secs(90);
/// Long enough for a new stream to launch its executors.
const SCALE_DOWN_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The caller holds the machine lock.
pub(super) struct BenchCluster {
    // Fields drop in this order: the processes exit before their files are deleted.
    pub(super) servers: LocalCluster,
    pub(super) operator: Client,
    _watchdog: Watchdog,
    dir: TempDir,
}

/// Creates a temporary directory whose path is canonical, as that of a cluster's marker must be.
pub(super) fn create_dir() -> anyhow::Result<TempDir> {
    Ok(tempfile::Builder::new().prefix("tepui-bench-").tempdir_in(std::env::temp_dir().canonicalize()?)?)
}

impl BenchCluster {
    /// Starts the servers, and waits until no part of their start can count in a measurement.
    pub(super) async fn start(settings: &Settings, agents: usize, resources: &str) -> anyhow::Result<Self> {
        Self::start_with_only(settings, agents, format!("{resources};disk:16384;ports:[31000-32000]")).await
    }

    /// Like [`Self::start`], without adding disk and ports to the resources.
    pub(super) async fn start_with_only(
        settings: &Settings,
        agents: usize,
        resources: String,
    ) -> anyhow::Result<Self> {
        let dir = create_dir()?;
        let mut options = Options::new(&settings.executable, dir.path().join("cluster"));
        options.agents = agents;
        options.resources = resources;
        options.log = "warn".to_owned();
        options.master_args = settings.master_args();
        // On a disk that is nearly full, agents would otherwise remove the sandboxes of ended tasks at once.
        options.agent_args.push("--gc-disk-headroom=0".to_owned());

        let watchdog = Watchdog::start(&options.dir)?;
        let servers = LocalCluster::start(options)?;
        let operator = servers.operator()?;
        let cluster = Self { servers, operator, _watchdog: watchdog, dir };

        Box::pin(cluster.wait_until_ready(agents)).await?;
        Ok(cluster)
    }

    async fn wait_until_ready(&self, agents: usize) -> anyhow::Result<()> {
        harness::wait_for_followers(&self.servers).await?;
        harness::wait_for_feature_level(&self.servers).await?;

        let registered = eventually("all agents", || async {
            let response = self.operator.get_agents().await.ok()?;
            (response.agents.iter().filter(|agent| agent.active == Some(true)).count() == agents)
                .then_some(())
        });
        registered.await.with_context(|| self.servers.log_tails())
    }

    /// Returns the directory of the job files, where their relative paths start.
    pub(super) fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Stops the cluster, and keeps its files until the result is dropped.
    pub(super) fn stop(self) -> TempDir {
        self.dir
    }

    /// Writes the file of a job or stream. `keys` must not open a table.
    pub(super) fn write_job(&self, name: &str, keys: &str) -> anyhow::Result<PathBuf> {
        let path = self.dir().join(format!("{name}.toml"));
        fs::write(&path, format!("name = '{name}'\n{keys}\n"))?;
        Ok(path)
    }

    pub(super) async fn submit_stream(
        &self,
        name: &str,
        keys: &str,
        checkpoint: CheckpointLocation,
    ) -> anyhow::Result<()> {
        let checkpoint = match checkpoint {
            CheckpointLocation::Cluster => String::new(),
            CheckpointLocation::Directory => format!("checkpoint.path = 'checkpoint/{name}'"),
        };
        let path = self.write_job(name, &format!("{keys}\n{checkpoint}"))?;

        let mut command = self.servers.command();
        command.arg("submit").arg(path);
        Box::pin(run_command(&mut command)).await?.ensure_success()?;
        Ok(())
    }

    /// Returns the number of executor tasks of all streams.
    pub(super) async fn count_executors(&self) -> anyhow::Result<usize> {
        let tasks = Box::pin(self.operator.get_tasks()).await?.tasks;
        Ok(tasks.iter().filter(|task| task.name().ends_with(" executor")).count())
    }

    /// Waits until no stream has an executor, except in a short run. A timeout is not an error, so that releases whose
    /// streams keep their executors can be measured too.
    pub(super) async fn wait_for_scale_down(&self, settings: &Settings) -> anyhow::Result<()> {
        if settings.short {
            return Ok(());
        }

        // Processes may outlast their tasks, so a second poll follows the first one that finds none.
        let deadline = Instant::now() + SCALE_DOWN_TIMEOUT;
        let mut empty_polls = 0;
        while empty_polls < 2 && Instant::now() < deadline {
            tokio::time::sleep(SCALE_DOWN_POLL_INTERVAL).await;
            empty_polls = if self.count_executors().await? == 0 { empty_polls + 1 } else { 0 };
        }
        Ok(())
    }

    pub(super) async fn read_raft(&self) -> anyhow::Result<GetRaft> {
        let leader = Box::pin(self.servers.wait_for_leader(WAIT_TIMEOUT)).await?;
        let masters = self.servers.masters();
        Ok(Box::pin(self.operator.get_raft(&masters[leader])).await?)
    }
}
