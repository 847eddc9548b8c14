//! A bad year without its quiet days: seeded faults, one at a time, under a stream, a batch array and a framework.
//!
//! Each workload delivers a result to a witness outside the cluster in every `RESULT_INTERVAL`. A *pause* is a gap of
//! more than two intervals, and counts in full. A fault stays until all three workloads deliver again, and the next one
//! comes once the cluster is whole. Pauses during the repair count too.

pub mod framework;
mod incidents;
mod report;
mod witness;
mod workloads;

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tepui_testkit::hosts::Site;

pub use report::{FaultOutcome, Report, WORKLOADS};

use self::incidents::Incident;
use self::workloads::Workloads;
use super::campaign::format_time_of_day;
use super::run_in_named_site;

/// A faster pace would overload two cores in a debug build.
const RESULT_INTERVAL: Duration = Duration::from_millis(600);

/// Injects `count` faults, and passes a line for each to `log`. The framework's scheduler is the current program, which
/// must run [`framework::main`] if its first argument is [`framework::SUBCOMMAND`].
///
/// # Errors
/// If the cluster does not start. A later failure is in the report, beside the faults up to it.
pub fn run(
    executable: &Path,
    count: usize,
    seed: u64,
    log: &(dyn Fn(&str) + Sync),
) -> anyhow::Result<Report> {
    run_in_named_site(executable, async |site| Box::pin(run_on_site(&site, count, seed, log)).await)
}

async fn run_on_site(
    site: &Arc<Site>,
    count: usize,
    seed: u64,
    log: &(dyn Fn(&str) + Sync),
) -> anyhow::Result<Report> {
    log(&format!("seed {seed}: {count} faults on the hosts in {}", site.dir().display()));
    let mut workloads = Box::pin(Workloads::start(site)).await?;

    let mut report = Report::default();
    let mut random = StdRng::seed_from_u64(seed);
    let started_at = Instant::now();
    for (number, incident) in (1..).zip(incidents::draw(count, &mut random)) {
        match Box::pin(run_incident(&mut workloads, incident, &mut random)).await {
            Ok(outcome) => {
                log(&format!("{number:>4}  {outcome}"));
                report.faults.push(outcome);
            }
            Err(error) => {
                report.failure = Some(error.context(format!("fault {number}, {incident}")));
                break;
            }
        }
    }
    report.duration = started_at.elapsed();

    if report.failure.is_none() {
        match Box::pin(workloads.recount(&report.faults)).await {
            Ok(verdict) => log(&verdict),
            Err(error) => report.failure = Some(error),
        }
    }
    if report.failure.is_some() {
        log(&workloads.pipeline.cluster.describe());
        site.keep_dir()?;
    }
    Ok(report)
}

async fn run_incident(
    workloads: &mut Workloads,
    incident: Incident,
    random: &mut StdRng,
) -> anyhow::Result<FaultOutcome> {
    // The fault comes at any point of a batch, of a task and of the heartbeats.
    tokio::time::sleep(Duration::from_millis(random.random_range(0..1_000))).await;

    let holders = workloads.locate_roles().await?;
    let victim = incident.choose_victim(&holders, &mut workloads.pipeline.cluster, random);
    let roles = holders.iter().filter(|(_role, host)| *host == victim).map(|(role, _host)| *role).collect();

    let time_of_day = format_time_of_day();
    let started_at = SystemTime::now();
    incident.inject(&mut workloads.pipeline, victim, random).await.context("inject it")?;
    tokio::time::sleep(incident.min_hold()).await;
    workloads.wait_for_results().await.context("a workload has not resumed")?;

    incident.repair(&mut workloads.pipeline.cluster, victim).await.context("repair it")?;
    Box::pin(workloads.wait_until_whole()).await.context("the cluster is not whole")?;
    // No pause may still be in progress.
    workloads.wait_for_results().await.context("a workload has stopped after the repair")?;

    Ok(FaultOutcome {
        incident,
        host: workloads.pipeline.cluster.hosts[victim].name(),
        roles,
        time_of_day,
        period: started_at..SystemTime::now(),
        pauses: workloads.take_pauses()?,
        own_pause: workloads.take_own_pause().await?,
    })
}
