//! Seeded fault campaign on separate hosts: one fault at a time under continuous input, then a recount.
//!
//! Each fault must satisfy the [`oracles`]. A seed fixes the faults, the roles of their victims and their delays, but
//! not what the processes are doing at that moment.

use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::Context;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use super::faults::{FAULT_MIX, Fault};
use super::vault::Vault;
use super::{Deployment, HostCluster, Pipeline, flights, oracles, run_in_site, wait_for};
use crate::harness::MachineLock;

/// Injects `count` faults whose names contain `only`, and passes a line for each and the verdict to `report`.
///
/// # Errors
/// If a record is lost or repeated, a server exits, or the stream or the cluster does not recover.
pub fn run(
    executable: &Path,
    count: usize,
    only: &str,
    seed: u64,
    report: &(dyn Fn(&str) + Sync),
) -> anyhow::Result<()> {
    let mut mix = FAULT_MIX.to_vec();
    mix.retain(|fault| format!("{fault:?}").contains(only));
    anyhow::ensure!(!mix.is_empty(), "no fault matches {only:?}; there are {FAULT_MIX:?}");

    let _lock = MachineLock::shared()?;
    let started_at = Instant::now();
    run_in_site(executable, async |site| {
        report(&format!("seed {seed}: {count} faults on the hosts in {}", site.dir().display()));
        let deployment = Deployment { has_drives: true, ..Deployment::default() };
        let mut pipeline = Pipeline::start_with(&site, deployment).await?;
        let mut vault = Vault::start(&site, &pipeline.cluster).await?;
        pipeline.feed(flights::generate()).await?;
        pipeline.wait_for_new_records().await?;

        let mut random = StdRng::seed_from_u64(seed);
        let mut faults: Vec<Fault> = mix.repeat(count.div_ceil(mix.len()));
        faults.chunks_mut(mix.len()).for_each(|round| round.shuffle(&mut random));
        for (number, fault) in (1..=count).zip(faults) {
            let line = run_cycle(&mut pipeline, &mut vault, fault, &mut random)
                .await
                .with_context(|| format!("fault {number}"))?;
            report(&format!("{number:>4}  {line}"));
        }

        let rows = pipeline.verify_table().await?;
        let dead_letters = pipeline.verify_dead_letters()?;
        report(&format!(
            "{count} faults in {} s: {} records, {rows} rows, {dead_letters} dead letters; 0 lost, 0 duplicated",
            started_at.elapsed().as_secs(),
            pipeline.count_sent()
        ));
        Ok(())
    })
}

async fn run_cycle(
    pipeline: &mut Pipeline,
    vault: &mut Vault,
    fault: Fault,
    random: &mut StdRng,
) -> anyhow::Result<String> {
    let receiver = random.random_range(0..HostCluster::HOSTS);
    pipeline.use_receiver(receiver);
    // The previous cycle ended at a commit. This spreads the faults over the batch interval.
    tokio::time::sleep(Duration::from_millis(random.random_range(0..1_100))).await;

    let leader = pipeline.cluster.find_leader().await?;
    let driver = pipeline.find_driver().await?;
    let roles = [("leader", leader), ("driver", driver), ("receiver", receiver)];
    let (_role, victim) = roles[random.random_range(0..roles.len())];
    let held: Vec<&str> = roles.iter().filter(|(_, host)| *host == victim).map(|(role, _)| *role).collect();
    let name = pipeline.cluster.hosts[victim].name();
    let title = format!("{} {fault:?} of {name} ({})", format_time_of_day(), held.join(", "));

    let started_at = Instant::now();
    let resumed_after =
        inject_and_repair(pipeline, vault, fault, victim, random).await.context(title.clone())?;
    pipeline.wait_until_healthy().await.context(title.clone())?;
    vault.verify((fault == Fault::WipedDisk).then_some(&name)).await.context(title.clone())?;
    let generation = pipeline.wait_for_new_records().await.context(title.clone())?.generation;

    Ok(format!(
        "{title:<61} commit {:>4.1} s, sender {:>4.1} s, healthy {:>4.1} s, generation {generation}",
        resumed_after.as_secs_f64(),
        pipeline.take_longest_wait().as_secs_f64(),
        started_at.elapsed().as_secs_f64(),
    ))
}

/// Returns the time from the fault until new records were seen committed.
async fn inject_and_repair(
    pipeline: &mut Pipeline,
    vault: &Vault,
    fault: Fault,
    victim: usize,
    random: &mut StdRng,
) -> anyhow::Result<Duration> {
    let started_at = Instant::now();
    fault.inject(pipeline, victim, random).await?;
    oracles::check_progress(pipeline).await?;
    let resumed_after = started_at.elapsed();

    let cluster = &mut pipeline.cluster;
    if fault.is_lasting() {
        for problem in oracles::wait_for_problems(cluster, victim).await? {
            wait_for("the advice to work", async || problem.run_command(cluster)).await?;
        }
    }

    fault.repair(cluster, victim).await?;
    if fault == Fault::WipedDisk {
        vault.abandon(cluster, &cluster.hosts[victim].name()).await?;
    }
    oracles::follow_advice(cluster).await?;
    Ok(resumed_after)
}

/// Returns the time in UTC, as the logs have it.
pub(super) fn format_time_of_day() -> String {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let seconds = now.as_secs();
    format!(
        "{:02}:{:02}:{:02}.{:03}",
        seconds / 3600 % 24,
        seconds / 60 % 60,
        seconds % 60,
        now.subsec_millis()
    )
}
