//! Every host of a secure cluster is replaced twice under load, and the cluster is then rebuilt from a backup.
//!
//! This module handles the hardware. The operator's commands and the recounts are in `steps/steps.sh`.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use tepui_testkit::hosts::Site;
use tepui_testkit::{Prerequisite, find_postgres_dir, require};
use tepui_tests::harness::MachineLock;
use tepui_tests::hosts::{Deployment, HostCluster, copy, oracles, run_in_site, select_executable, wait_for};

use crate::TEPUI;

struct Scenario {
    site: Arc<Site>,
    cluster: HostCluster,
}

#[test]
#[ignore = "takes minutes of idle cores; part of `.ci/full durability`"]
fn nothing_is_lost_when_every_host_is_replaced_and_a_backup_restored() -> anyhow::Result<()> {
    if ![Prerequisite::Drives, Prerequisite::Postgres, Prerequisite::Program("curl")].into_iter().all(require)
    {
        return Ok(());
    }
    let _lock = MachineLock::shared()?;

    run_in_site(&select_executable(TEPUI), async |site| {
        // Four hosts share the CPUs, so the default timers would depose healthy leaders.
        let master_flags = "--raft-profile wan";
        let deployment = Deployment { master_flags, has_drives: true, ..Deployment::default() };
        let cluster = HostCluster::deploy_with(&site, deployment).await?;
        let mut scenario = Scenario { site, cluster };
        Box::pin(scenario.run()).await.with_context(|| scenario.cluster.describe())
    })
}

impl Scenario {
    async fn run(&mut self) -> anyhow::Result<()> {
        self.start_work()?;

        let first = self.cluster.find_host(&self.step("find_database")?)?;
        for (turn, number) in (4..=6).enumerate() {
            self.cluster.add_host(&self.site, number).await?;
            if turn == 0 {
                self.interrupt_move().await?;
            }
            self.retire((first + turn) % HostCluster::HOSTS).await?;
        }
        self.check_work().await?;

        // No disk that has acknowledged the backlog is left when the sink returns.
        self.steps(&["stop_database", "wait_for_requests"])?;
        for (index, number) in (7..=9).enumerate() {
            self.cluster.add_host(&self.site, number).await?;
            self.retire(index).await?;
        }
        self.step("start_database")?;
        self.check_work().await?;

        self.steps(&["check_schedule", "back_up", "continue_after_backup"])?;

        self.cluster.hosts[0].run("cp /var/lib/tepui/master/security/sealing.key /run/shared")?;
        let arguments = "/run/shared/backup --key-file /run/shared/sealing.key";
        self.cluster.rebuild(&self.site, [12, 13, 14], arguments).await?;

        self.steps(&["restore_database", "realign_rolled_files", "check_restored_schedule"])?;
        self.check_work().await
    }

    fn start_work(&mut self) -> anyhow::Result<()> {
        let workstation = &self.cluster.workstation;
        let steps = Path::new(env!("CARGO_MANIFEST_DIR")).join("system/it/renewal/steps");
        copy(&[], &steps, &workstation.path("/srv/steps"))?;

        let server = find_postgres_dir().context("find PostgreSQL")?.join("postgres").canonicalize()?;
        workstation.run(&format!("ln -s $(dirname '{}') /run/shared/postgres", server.display()))?;

        self.step("start_work")?;
        self.cluster.workstation.start("sender", "bash steps/steps.sh send_forever")?;
        self.steps(&["check_input", "wake_idle_streams"])
    }

    async fn retire(&mut self, index: usize) -> anyhow::Result<()> {
        self.step(&format!("retire {}", self.cluster.agent_ids[index].value()))?;
        self.cluster.remove_host(index).await
    }

    async fn check_work(&self) -> anyhow::Result<()> {
        self.steps(&["check_input", "wake_idle_streams"])?;
        oracles::follow_advice(&self.cluster).await
    }

    /// Moves the database to the new host, which loses power when it has a part of the data.
    async fn interrupt_move(&mut self) -> anyhow::Result<()> {
        let agent = self.cluster.agent_ids[HostCluster::HOSTS].value().to_owned();
        self.step(&format!("begin_move {agent}"))?;

        let target = &mut self.cluster.hosts[HostCluster::HOSTS];
        wait_for("the copy", async || target.run("find /var/lib -name PG_VERSION -o -name padding | grep ."))
            .await?;
        target.power_off()?;
        self.step("check_move_is_unfinished")?;

        self.cluster.hosts[HostCluster::HOSTS].power_on()?;
        self.cluster.wait_until_healthy().await?;
        self.steps(&[&format!("finish_move {agent}")])
    }

    fn steps(&self, steps: &[&str]) -> anyhow::Result<()> {
        steps.iter().try_for_each(|step| self.step(step).map(drop))
    }

    fn step(&self, step: &str) -> anyhow::Result<String> {
        eprintln!("-- {step}");
        self.cluster.shell(&format!("bash steps/steps.sh {step}")).inspect(|output| eprint!("{output}"))
    }
}
