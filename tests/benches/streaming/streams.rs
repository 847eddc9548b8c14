//! The cluster of the throughput benchmarks, and the rate of a finite job on it.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use tepui::cluster::{LocalCluster, Options};
use tepui_streaming::Job;
use tepui_streaming::register::{REGISTER_KEY, Register};
use tepui_testkit::Wait;
use tepui_tests::harness::WAIT_TIMEOUT;

use crate::Settings;

/// Starts three masters and two agents under `dir`. A job spreads its two executors over the two agents.
pub(crate) async fn start_cluster(settings: &Settings, dir: &Path) -> anyhow::Result<LocalCluster> {
    let mut options = Options::new(&settings.executable, dir.join("cluster"));
    options.agents = 2;
    // Enough for the driver and both executors, plus those of the previous job, which may still be exiting.
    options.resources = "cpus:8;mem:8192;disk:4096;ports:[31000-32000]".to_owned();
    options.log = "warn".to_owned();
    options.master_args = settings.master_args();
    let cluster = LocalCluster::start(options)?;
    cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    Ok(cluster)
}

/// Runs a job to completion. Returns its records per second.
pub(crate) async fn run(cluster: &LocalCluster, job: &Job) -> anyhow::Result<f64> {
    tepui::commands::work::submit::submit_job(&cluster.masters(), job).await?;
    let client = tepui_sdk::operator::Client::new(cluster.masters())?;
    let wait = Wait::up_to(WAIT_TIMEOUT * 5).every(Duration::from_millis(100));
    let register: Register = loop {
        wait.retry(|| format!("job {} did not finish\n{}", job.name, cluster.log_tails())).await?;
        let Ok(entry) = client.state_get(&job.name, REGISTER_KEY).await else { continue };
        let register = serde_json::from_slice::<Register>(&entry.value.unwrap_or_default());
        if let Ok(register) = register
            && register.finished
        {
            break register;
        }
    };
    let batches: Vec<_> = register.stats.iter().filter(|batch| batch.records > 0).collect();
    let (first, last) = (batches.first().context("no batch")?, batches.last().context("no batch")?);
    let start = first.at - i64::try_from(first.ms + first.commit_ms)?;
    let records: u64 = batches.iter().map(|batch| batch.records).sum();
    Ok(records as f64 * 1000.0 / (last.at - start).max(1) as f64)
}
