//! Conditions in which no host is worse than the others for long, so that roles must stay where they are.

use std::time::{Duration, SystemTime};

use super::workloads::Workloads;
use super::{Settings, evidence};
use crate::hosts::campaign::format_time_of_day;
use crate::hosts::{Baseline, HostCluster, oracles, run_in_named_site};

const BUSY_LOOPS: usize = 4;
const SATURATE_DISK: &str = "dd if=/dev/zero of=/var/lib/load bs=1M count=16 conv=fsync,notrunc status=none";
const DISK_PAUSE: Duration = Duration::from_secs(2);
/// Long enough for a late verdict to have its effect.
const AFTERMATH: Duration = Duration::from_secs(6);
const MAX_SINK_OUTAGE: Duration = Duration::from_secs(180);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Condition {
    /// Each host's disk hangs briefly, in turn.
    DiskPause,
    /// No host reaches the database.
    SinkDown,
    /// Busy loops take the cores, which all hosts share, and a writer saturates each drive.
    Overload,
}

/// Applies each condition whose name contains `only`. The overload lasts for `duration`.
///
/// # Errors
/// If a role moves needlessly, or an oracle fails afterwards.
pub fn run(
    settings: &Settings,
    only: &str,
    duration: Duration,
    report: &(dyn Fn(&str) + Sync),
) -> anyhow::Result<()> {
    let all = [Condition::DiskPause, Condition::SinkDown, Condition::Overload];
    let mut conditions = all.to_vec();
    conditions.retain(|condition| format!("{condition:?}").contains(only));
    anyhow::ensure!(!conditions.is_empty(), "no condition matches {only:?}; there are {all:?}");

    let failed = run_in_named_site(&settings.executable, async |site| {
        let mut workloads = Box::pin(Workloads::start(&site)).await?;
        let mut failed = Vec::new();
        for &condition in &conditions {
            let title = format!("{} {condition:?}", format_time_of_day());
            match Box::pin(condition.check(&mut workloads, duration)).await {
                Ok(summary) => report(&format!("{title}: {summary}")),
                Err(error) => {
                    let dir = settings.evidence_dir.join(format!("{condition:?}"));
                    let summary = format!("{title} FAILED: {error:#}; logs are in {}", dir.display());
                    evidence::save(&workloads, &summary, &dir)?;
                    report(&summary);
                    failed.push(condition);
                }
            }
        }

        report(&workloads.recount().await?);
        Ok(failed)
    })?;
    anyhow::ensure!(failed.is_empty(), "these conditions failed: {failed:?}");
    Ok(())
}

impl Condition {
    async fn check(self, workloads: &mut Workloads, duration: Duration) -> anyhow::Result<String> {
        let baseline = Baseline::take(workloads.cluster()).await?;
        let since = SystemTime::now();
        match self {
            Self::DiskPause => pause_disks(&mut workloads.pipeline.cluster).await?,
            Self::SinkDown => cut_sink(workloads, duration.min(MAX_SINK_OUTAGE)).await?,
            Self::Overload => overload(workloads.cluster(), duration).await?,
        }
        Box::pin(workloads.verify()).await?;

        // One trial elsewhere shows that the fault is the sink's. It ends the driver's task.
        let allowed = u64::from(self == Self::SinkDown);
        let changes = baseline.find_changes(&Baseline::take(workloads.cluster()).await?);
        let is_calm =
            changes.elections == 0 && changes.driver_restarts <= allowed && changes.lost_tasks <= allowed;
        anyhow::ensure!(is_calm, "{changes:?}");

        oracles::follow_advice(workloads.cluster()).await?;
        Ok(format!("{changes:?}, output gap {:.1?}", workloads.pipeline.measure_output_gap(since)?))
    }
}

async fn pause_disks(cluster: &mut HostCluster) -> anyhow::Result<()> {
    for host in &mut cluster.hosts {
        host.drive()?.hang()?;
        tokio::time::sleep(DISK_PAUSE).await;
        host.drive()?.resume()?;
        tokio::time::sleep(AFTERMATH).await;
    }
    Ok(())
}

async fn cut_sink(workloads: &Workloads, duration: Duration) -> anyhow::Result<()> {
    let database = workloads.pipeline.database_host();
    database.unplug()?;
    tokio::time::sleep(duration).await;
    let problems = oracles::read_problems(workloads.cluster());
    database.heal()?;

    let problems = problems?;
    let is_named = problems.iter().any(|problem| problem.names(database));
    anyhow::ensure!(is_named, "the status does not name the sink: {problems:?}");
    Ok(())
}

async fn overload(cluster: &HostCluster, duration: Duration) -> anyhow::Result<()> {
    let seconds = duration.as_secs().max(1);
    let repeat =
        |command: &str| format!("timeout {seconds} sh -c 'while :; do {command}; done' >/dev/null 2>&1 &");
    for host in cluster.hosts.iter().cycle().take(BUSY_LOOPS) {
        host.run(&repeat(":"))?;
    }
    for host in &cluster.hosts {
        host.run(&repeat(SATURATE_DISK))?;
    }

    tokio::time::sleep(duration + AFTERMATH).await;
    Ok(())
}
