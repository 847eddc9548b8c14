//! "Going back" on the upgrade page, from the backup and the savepoints.

use tepui_tests::hosts::{HostCluster, Security, Server, flights, install_executable};

use super::scenario::Scenario;
use crate::compat::flink;

const RESTORE: &str = "tepui raft restore /run/shared/backup/before-upgrade --work-dir /var/lib/tepui/master";

impl Scenario {
    pub(super) async fn go_back(&mut self) -> anyhow::Result<()> {
        install_executable(&self.cluster().workstation, &self.old)?;
        for (index, host) in self.cluster().hosts.iter().enumerate() {
            Server::Master.stop(host)?;
            Server::Agent.stop(host)?;
            host.run("mv /var/lib/tepui/master /var/lib/tepui/former")?;
            self.install(index, &self.old)?;
        }

        self.restore().await?;
        let status = self.cluster().raft_status().await?;
        anyhow::ensure!(status.cluster_feature_level() == self.release.feature_level, "{status:?}");

        self.run_step("stop_restored_streams")?;
        self.run_step("start_from_savepoint")?;
        let records = self.stop_numbers("numbers-again").await?;
        self.run_step("add_output_before_savepoint")?;
        self.verify_numbers("numbers-again", records)?;
        self.start_flights_again().await?;

        if self.release.has_jobs {
            self.check_volume(3).await?;
            self.resume_flink_job().await?;
        }
        Ok(())
    }

    /// The new job has the WAL directories and the port of the upgraded one, and must read none of its records.
    async fn start_flights_again(&mut self) -> anyhow::Result<()> {
        self.pipeline.start_new_job("flights-again").await?;
        self.pipeline.feed(flights::generate()).await?;
        self.pipeline.wait_for_records(500).await?;

        let rows = self.pipeline.verify_table().await?;
        self.report(&format!(
            "{} flights of a new job in {rows} rows, each once",
            self.pipeline.count_sent()
        ));
        Ok(())
    }

    /// Starts the job from the savepoint with which it stopped on the upgraded cluster.
    async fn resume_flink_job(&self) -> anyhow::Result<()> {
        let output = self.shared.join("count");
        self.run_step("resume_flink_job")?;
        flink::wait_for_progress(&output).await?;

        self.run_step("stop_flink_job")?;
        self.report(&format!("{} rows of Flink, each once", flink::recount(&output)?));
        Ok(())
    }

    async fn restore(&mut self) -> anyhow::Result<()> {
        let key = match self.release.security {
            Security::Secure => "--key-file /var/lib/tepui/former/security/sealing.key",
            Security::Off => "",
        };
        let cluster = &mut self.pipeline.cluster;
        let agent_ids = cluster.agent_ids.clone();
        let first = &cluster.hosts[0];
        first.run(&format!("{RESTORE} --master 1={}:5060/5050 {key}", first.ip()))?;

        cluster.start_server(0, Server::Master)?;
        for host in 0..HostCluster::HOSTS {
            cluster.start_server(host, Server::Agent)?;
        }
        cluster.add_masters().await?;

        cluster.wait_until_healthy().await?;
        anyhow::ensure!(cluster.agent_ids == agent_ids, "{agent_ids:?} have become {:?}", cluster.agent_ids);
        Ok(())
    }
}
