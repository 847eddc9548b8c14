//! The steps of the upgrade page, in its order.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use anyhow::Context;
use tepui_testkit::hosts::Site;
use tepui_tests::hosts::{
    Deployment, HostCluster, Pipeline, Server, copy, flights, install_executable, wait_for,
};

use super::Release;
use crate::compat::fixture_root;

/// Prints the subcommand of each process of a host whose executable has been replaced.
const LIST_OLD_PROCESSES: &str = r#"
    for process in /proc/[0-9]*; do
        [ "$(readlink $process/exe)" != '/srv/bin/tepui (deleted)' ] || cut -z -d '' -f 2 $process/cmdline | tr '\0' ' '
    done 2>/dev/null || true"#;

pub(super) struct Scenario {
    pub(super) release: Release,
    pub(super) old: PathBuf,
    pub(super) new: PathBuf,
    pub(super) pipeline: Pipeline,
    /// What the hosts mount at `/run/shared`.
    pub(super) shared: PathBuf,
    /// Needless elections and restarts. They fail the scenario at its end, so that they do not hide a loss of data.
    disruptions: Vec<String>,
    began_at: Instant,
}

impl Scenario {
    pub(super) async fn deploy(
        site: &Arc<Site>,
        release: Release,
        old: PathBuf,
        new: PathBuf,
    ) -> anyhow::Result<Self> {
        let began_at = Instant::now();
        let deployment = Deployment {
            security: release.security,
            release: Some(old.clone()),
            needs_shared_directory: release.feature_level < 9,
            ..Deployment::default()
        };
        let pipeline = Pipeline::start_with(site, deployment).await?;

        let steps = fixture_root().with_file_name("system/it/compat/hosts/steps");
        copy(&[], &steps, &pipeline.cluster.workstation.path("/srv/steps"))?;

        let shared = site.dir().join("shared");
        Ok(Self { release, old, new, pipeline, shared, disruptions: Vec::new(), began_at })
    }

    pub(super) async fn run(&mut self) -> anyhow::Result<()> {
        self.pipeline.feed(flights::generate()).await?;
        self.start_workloads().await?;
        self.run_steps("steps_before")?;
        self.run_step("prepare")?;

        let tasks = self.list_lasting_tasks().await?;
        self.upgrade_masters().await?;
        self.note_restarts("masters", &tasks).await?;
        self.upgrade_agents().await?;
        self.note_restarts("agents", &tasks).await?;
        self.run_step(&format!("check_agent_versions {}", env!("CARGO_PKG_VERSION")))?;

        install_executable(&self.cluster().workstation, &self.new)?;
        self.replace_drivers().await?;
        self.run_step("check_result")?;

        self.run_steps("old_steps")?;
        self.verify_workloads().await?;
        self.go_back().await?;

        anyhow::ensure!(
            self.disruptions.is_empty(),
            "nothing was lost, but:\n{}",
            self.disruptions.join("\n")
        );
        Ok(())
    }

    pub(super) fn cluster(&self) -> &HostCluster {
        &self.pipeline.cluster
    }

    /// Runs a function of `steps/` on the operator's host, and returns its output.
    pub(super) fn run_step(&self, step: &str) -> anyhow::Result<String> {
        self.report(step);
        self.cluster().shell(&format!("bash steps/run.sh {} {step}", self.release.commit))
    }

    pub(super) fn install(&self, host: usize, executable: &Path) -> anyhow::Result<()> {
        install_executable(&self.cluster().hosts[host], executable)
    }

    /// Restarts a server with its host's executable, and waits until it has caught up or registered.
    pub(super) async fn restart(&mut self, host: usize, server: Server) -> anyhow::Result<()> {
        let cluster = &mut self.pipeline.cluster;
        let agent_ids = cluster.agent_ids.clone();
        let registered_at = wait_for("the agent", async || read_reregistration(cluster, host).await).await?;

        server.stop(&cluster.hosts[host])?;
        cluster.start_server(host, server)?;
        if server == Server::Agent {
            let is_back = async || {
                anyhow::ensure!(read_reregistration(cluster, host).await? != registered_at, "it is away");
                Ok(())
            };
            wait_for("the agent to re-register", is_back).await?;
        }

        cluster.wait_until_healthy().await?;
        anyhow::ensure!(cluster.agent_ids == agent_ids, "{agent_ids:?} have become {:?}", cluster.agent_ids);
        Ok(())
    }

    pub(super) fn note_disruption(&mut self, text: String) {
        self.report(&text);
        self.disruptions.push(text);
    }

    pub(super) fn report(&self, text: &str) {
        eprintln!("{} after {:.0?}: {text}", self.release.commit, self.began_at.elapsed());
    }

    /// Runs the steps in an array of `steps/run.sh`, each with a time limit of its own.
    fn run_steps(&self, array: &str) -> anyhow::Result<()> {
        for step in self.run_step(&format!("list_steps {array}"))?.lines() {
            self.run_step(step)?;
        }
        Ok(())
    }

    async fn upgrade_agents(&mut self) -> anyhow::Result<()> {
        for host in 0..HostCluster::HOSTS {
            self.report(&format!("restart the agent of host {}", host + 1));
            self.restart(host, Server::Agent).await?;
            self.wait_for_progress().await?;
        }
        Ok(())
    }

    async fn replace_drivers(&mut self) -> anyhow::Result<()> {
        self.run_step("finish_upgrade")?;
        self.wait_for_progress().await?;

        if self.release.has_jobs {
            self.restart_jobs().await?;
        }
        self.run_steps("steps_after")?;

        let check = async || {
            for host in &self.cluster().hosts {
                let old = host.run(LIST_OLD_PROCESSES)?;
                anyhow::ensure!(old.is_empty(), "{} runs the old build as: {old}", host.name());
            }
            Ok(())
        };
        wait_for("the old processes to exit", check).await
    }
}

/// Returns when the agent of a host last re-registered. An agent that has only just exited still counts as active.
async fn read_reregistration(cluster: &HostCluster, host: usize) -> anyhow::Result<Option<i64>> {
    let agents = cluster.operator.get_agents().await?.agents;
    let id = Some(&cluster.agent_ids[host]);
    let agent = agents.iter().find(|agent| agent.agent_info.as_ref().and_then(|info| info.id.as_ref()) == id);
    Ok(agent.context("the agent is not listed")?.reregistered_time.as_ref().map(|time| time.nanoseconds()))
}
