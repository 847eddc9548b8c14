//! Idle memory benchmark (part of P12): proportional set size (PSS) of idle masters and agents.

use std::time::Duration;

use anyhow::Context;
use tepui::cluster::{LocalCluster, Options};
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT, pss};

use super::{Figure, Settings};

pub(super) async fn idle(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let mut options = Options::new(&settings.executable, dir.path().join("cluster"));
    options.log = "warn".to_owned();
    let cluster = LocalCluster::start(options)?;
    cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let (mut masters, mut agents) = (Vec::new(), Vec::new());
    for _sample in 0..if settings.short { 2 } else { 5 } {
        tokio::time::sleep(Duration::from_secs(2)).await;
        for index in 0..3 {
            masters.push(pss(cluster.master_pid(index).context("a master is not running")?)?);
            agents.push(pss(cluster.agent_pid(index).context("an agent is not running")?)?);
        }
    }
    Ok(vec![
        Figure::of(
            "P12",
            "PSS of an idle master, three masters and three agents on one host",
            "MB",
            "<= 40",
            masters,
        ),
        Figure::of(
            "P12",
            "PSS of an idle agent, three masters and three agents on one host",
            "MB",
            "<= 10",
            agents,
        ),
    ])
}
