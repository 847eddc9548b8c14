//! Stream benchmarks on three separate hosts with default timers: recovery from a power cut and from a broken host.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tepui_testkit::hosts::Site;
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::MachineLock;
use tepui_tests::hosts::{HostCluster, Pipeline, flights, matrix, run_in_site};

use crate::{Figure, Settings};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Leader,
    Driver,
    /// The receiver that the sender uses. Every host also has a master and an executor, which may hold the WAL's copy.
    Receiver,
}

const VICTIMS: [&[Role]; 4] =
    [&[Role::Receiver], &[Role::Driver], &[Role::Leader], &[Role::Leader, Role::Driver, Role::Receiver]];

#[derive(Debug)]
struct Outage {
    until_commit: Duration,
    sender_wait: Duration,
}

/// Runs one of this module's benchmarks, unless hosts cannot run here.
pub(crate) async fn run(
    settings: &Settings,
    measure: fn(&Settings) -> anyhow::Result<Vec<Figure>>,
) -> anyhow::Result<Vec<Figure>> {
    if !require(Prerequisite::SeparateHosts) {
        return Ok(Vec::new());
    }
    let _lock = MachineLock::exclusive()?;
    let settings = settings.clone();
    tokio::task::spawn_blocking(move || measure(&settings)).await?
}

/// Runs `power-cuts`. Each cut has a new cluster, whose output is recounted.
pub(crate) fn power_cuts(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for roles in VICTIMS {
        let mut commits = Vec::new();
        let mut waits = Vec::new();
        for _ in 0..settings.count_rounds() {
            let outage = run_in_site(&settings.executable, async |site| cut_power(&site, roles).await)?;
            eprintln!("{roles:?}: {outage:.2?}");
            commits.push(outage.until_commit.as_secs_f64());
            waits.push(outage.sender_wait.as_secs_f64());
        }

        let what = format!("power cut of {roles:?} to the commit of a record sent after it");
        figures.push(Figure::of("power-cuts", &what, "s", "p50 <= 1.2, max <= 5", commits));
        figures.push(Figure::of(
            "power-cuts",
            &format!("{roles:?}: the sender's longest wait"),
            "s",
            "",
            waits,
        ));
    }
    Ok(figures)
}

async fn cut_power(site: &Arc<Site>, roles: &[Role]) -> anyhow::Result<Outage> {
    let mut pipeline = Pipeline::start(site).await?;
    pipeline.feed(flights::generate()).await?;
    pipeline.wait_for_new_records().await?;

    let pick_other = |host: usize| (host + rand::random_range(1..HostCluster::HOSTS)) % HostCluster::HOSTS;
    let driver = pipeline.find_driver().await?;
    let victim = if roles.contains(&Role::Driver) { driver } else { pick_other(driver) };
    let place = |role| if roles.contains(&role) { victim } else { pick_other(victim) };
    let leader = place(Role::Leader);
    pipeline.cluster.move_leader(leader).await?;
    pipeline.wait_for_new_records().await?;
    pipeline.use_receiver(place(Role::Receiver));

    // The cut comes at any point of the batch interval and of the heartbeats.
    tokio::time::sleep(Duration::from_millis(rand::random_range(2_000..4_000))).await;
    if pipeline.cluster.find_leader().await? != leader || pipeline.find_driver().await? != driver {
        eprintln!("warning: the leader or the driver moved before the cut, so the host held other roles");
    }
    pipeline.take_longest_wait();

    let cut_at = Instant::now();
    pipeline.cluster.hosts[victim].power_off()?;
    pipeline.wait_for_new_records().await?;
    let until_commit = cut_at.elapsed();

    pipeline.verify_table().await?;
    Ok(Outage { until_commit, sender_wait: pipeline.take_longest_wait() })
}

/// Runs `broken-hosts`, and prints its matrix to standard error.
pub(crate) fn broken_hosts(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    if !require(Prerequisite::BrokenHosts) {
        return Ok(Vec::new());
    }

    let cells = matrix::select_cells(&settings.only, settings.short)?;
    let matrix_settings = matrix::Settings::new(settings.executable.clone());
    let outcomes = matrix::run(&matrix_settings, &cells, &|line| eprintln!("{line}"))?;
    eprintln!("{}", matrix::format_table(&outcomes));
    matrix::check_outcomes(&outcomes)?;

    let gaps = outcomes.iter().filter_map(|outcome| Some(outcome.output_gap?.as_secs_f64())).collect();
    let delays = outcomes.iter().filter_map(|outcome| Some(outcome.named_after?.as_secs_f64())).collect();
    Ok(vec![
        Figure::of("broken-hosts", "longest gap in the output", "s", "p50 <= 5, max <= 10", gaps),
        Figure::of("broken-hosts", "fault to a status that names the host", "s", "max <= 15", delays),
    ])
}
