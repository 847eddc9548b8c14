//! Seeded fault campaign on separate hosts: one fault at a time under continuous input, then a recount.
//!
//! The stream must commit new records while one host is down or cut off, and again after every repair. A seed fixes the
//! faults, the roles of their victims and their delays, but not what the processes are doing at that moment.

use std::path::Path;
use std::time::{Duration, Instant, UNIX_EPOCH};

use anyhow::Context;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};

use super::{HostCluster, Pipeline, flights, run_in_site};
use crate::harness::MachineLock;

#[derive(Clone, Copy, Debug)]
enum Fault {
    PowerCut,
    /// The power returns whether or not the cluster has noticed.
    Reboot,
    Unplugged,
    /// The host loses the other two, but still reaches the sender and the database.
    Partition,
    /// Packets from the host to one other are lost for some seconds.
    OneWayLink,
    WipedDisk,
    /// All hosts lose power at once.
    Blackout,
}

/// Every ten faults are these, in a seeded order.
const FAULT_MIX: [Fault; 10] = [
    Fault::PowerCut,
    Fault::PowerCut,
    Fault::Reboot,
    Fault::Unplugged,
    Fault::Partition,
    Fault::Partition,
    Fault::OneWayLink,
    Fault::WipedDisk,
    Fault::WipedDisk,
    Fault::Blackout,
];

/// Injects `count` faults, and passes a line for each and the verdict to `report`.
///
/// # Errors
/// If a record is lost or repeated, a server exits, or the stream or the cluster does not recover.
pub fn run(executable: &Path, count: usize, seed: u64, report: &(dyn Fn(&str) + Sync)) -> anyhow::Result<()> {
    let _lock = MachineLock::shared()?;
    let started_at = Instant::now();
    run_in_site(executable, async |site| {
        report(&format!("seed {seed}: {count} faults on the hosts in {}", site.dir().display()));
        let mut pipeline = Pipeline::start(&site).await?;
        pipeline.feed(flights::generate()).await?;
        pipeline.wait_for_new_records().await?;

        let mut random = StdRng::seed_from_u64(seed);
        let mut faults: Vec<Fault> = FAULT_MIX.repeat(count.div_ceil(FAULT_MIX.len()));
        faults.chunks_mut(FAULT_MIX.len()).for_each(|mix| mix.shuffle(&mut random));
        for (number, fault) in (1..=count).zip(faults) {
            let line = run_cycle(&mut pipeline, fault, &mut random)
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

async fn run_cycle(pipeline: &mut Pipeline, fault: Fault, random: &mut StdRng) -> anyhow::Result<String> {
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
    let resumed_after = inject_and_repair(pipeline, fault, victim, random).await.context(title.clone())?;
    pipeline.wait_until_healthy().await.context(title.clone())?;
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
    fault: Fault,
    victim: usize,
    random: &mut StdRng,
) -> anyhow::Result<Duration> {
    let started_at = Instant::now();
    let outage = Duration::from_millis(random.random_range(0..3_000));
    let mut peers = [1, 2].map(|offset| (victim + offset) % HostCluster::HOSTS);
    peers.shuffle(random);

    let hosts = &mut pipeline.cluster.hosts;
    match fault {
        Fault::PowerCut => hosts[victim].power_off()?,
        Fault::Reboot => {
            hosts[victim].power_off()?;
            tokio::time::sleep(outage).await;
            hosts[victim].power_on()?;
        }
        Fault::Unplugged => hosts[victim].unplug()?,
        Fault::Partition => {
            for peer in peers {
                hosts[victim].drop_packets_to(&hosts[peer])?;
                hosts[peer].drop_packets_to(&hosts[victim])?;
            }
        }
        Fault::OneWayLink => {
            hosts[victim].drop_packets_to(&hosts[peers[0]])?;
            tokio::time::sleep(2 * outage).await;
            hosts[victim].heal()?;
        }
        Fault::WipedDisk => {
            hosts[victim].power_off()?;
            hosts[victim].wipe()?;
        }
        Fault::Blackout => {
            hosts.iter().try_for_each(|host| host.unplug())?;
            hosts.iter_mut().try_for_each(|host| host.power_off())?;
            hosts[peers[0]].power_on()?;
            hosts[peers[1]].power_on()?;
            tokio::time::sleep(outage).await;
            hosts[victim].power_on()?;
        }
    }

    pipeline.wait_for_new_records().await.context("resume after the fault")?;
    let resumed_after = started_at.elapsed();

    let cluster = &mut pipeline.cluster;
    match fault {
        Fault::PowerCut => cluster.hosts[victim].power_on()?,
        Fault::Unplugged | Fault::Partition => cluster.hosts.iter().try_for_each(|host| host.heal())?,
        Fault::WipedDisk => cluster.replace_host(victim).await?,
        Fault::Reboot | Fault::OneWayLink | Fault::Blackout => {}
    }
    Ok(resumed_after)
}

/// Returns the time in UTC, as the logs have it.
fn format_time_of_day() -> String {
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
