//! Main loop of a fault campaign. Starts the cluster and the workloads, then runs the cycles: inject a fault, wait for
//! recovery, heal, verify.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tepui::cluster::{LocalCluster, Options, Placement};
use tepui_sdk::operator::Client;

use super::checks::consistency::ConsistencyChecker;
use super::checks::ledger::Ledger;
use super::checks::monitor::InvariantMonitor;
use super::faults::FaultScope;
use super::host_faults::{Clocks, SmallDisk};
use super::isolation;
use super::network::Network;
use super::workloads::clients::Clients;
use super::workloads::drivers::Drivers;
use super::workloads::stream::StreamWorkload;
use super::workloads::tasks::TaskWorkload;
use super::workloads::writer::{RegisterClient, SharedLedger, lock_ledger, zombie_is_fenced};
use super::{Cycle, Fault, Report, Settings};
use crate::harness::{MachineLock, WAIT_TIMEOUT, eventually};

/// Everything that runs during a campaign. The field order is the drop order.
pub(super) struct Campaign {
    pub(super) tasks: TaskWorkload,
    pub(super) clients: Clients,
    monitor: InvariantMonitor,
    pub(super) stream: Option<StreamWorkload>,
    pub(super) drivers: Drivers,
    pub(super) cluster: LocalCluster,
    pub(super) network: Network,
    pub(super) disk: Option<SmallDisk>,
    pub(super) clocks: Option<Clocks>,
    pub(super) operator: Client,
    pub(super) http: reqwest::Client,
    registers: RegisterClient,
    pub(super) ledger: SharedLedger,
    consistency: ConsistencyChecker,
    pub(super) rng: StdRng,
    pub(super) scope: FaultScope,
    /// Notes on masters that exited during a fault that permits it.
    pub(super) tolerated_exits: Vec<String>,
    notes: Vec<String>,
}

/// Runs the campaign and calls `on_cycle` with each completed cycle and its losses. Stops at the first violation.
///
/// # Errors
/// When the cluster does not start or does not recover. That also counts as a loss, and the error names the step.
pub async fn run(
    settings: &Settings,
    mut on_cycle: impl FnMut(&Cycle, &[String]) -> anyhow::Result<()>,
) -> anyhow::Result<Report> {
    let _lock = tokio::task::block_in_place(MachineLock::shared)?;
    let mut dir = tempfile::Builder::new().prefix(&isolation::dir_prefix()).tempdir()?;
    dir.disable_cleanup(settings.keep);
    let mut campaign = Box::pin(Campaign::start(settings, dir.path())).await?;
    let mut report = Report::default();
    let start = Instant::now();
    for number in 1..=settings.cycles {
        if settings.max_duration.is_some_and(|max_duration| start.elapsed() >= max_duration) {
            break;
        }
        let picked = campaign.pick_fault(settings.only.as_deref())?;
        let first = usize::try_from(number - 1).ok().and_then(|index| settings.initial_faults.get(index));
        let fault = first.copied().unwrap_or(picked);
        let cycle = Box::pin(campaign.cycle(number, fault, &mut report))
            .await
            .with_context(|| format!("cycle {number} ({fault})\n{}", campaign.cluster.log_tails()))?;
        on_cycle(&cycle, &report.losses)?;
        report.cycles.push(cycle);
        if !report.losses.is_empty() {
            break;
        }
    }
    if report.losses.is_empty() {
        let differing = campaign.consistency.wait_for_next_check(&campaign.operator, &campaign.cluster).await;
        report.losses.extend(differing);
    }
    report.consistency_checks = campaign.consistency.shared_by(settings.masters);
    report.writes = lock_ledger(&campaign.ledger).count();
    report.generations = campaign.drivers.launches.len();
    report.operations = campaign.clients.shared.histories().counts;
    report.invariant_checks = campaign.monitor.take().1;
    if let Some(stream) = &campaign.stream {
        let progress = stream.tracker();
        (report.streams, report.batches) = (progress.counted, progress.progress);
    }
    report.notes.append(&mut campaign.notes);
    report.notes.append(&mut campaign.tolerated_exits);
    campaign.stop().await;
    Ok(report)
}

impl Campaign {
    pub(super) async fn start(settings: &Settings, dir: &Path) -> anyhow::Result<Self> {
        let mut notes = Vec::new();
        let mut options = Options::new(&settings.executable, dir.join("cluster"));
        options.masters = settings.masters;
        options.agents = settings.agents;
        options.master_args.clone_from(&settings.master_args);
        if settings.full {
            options.master_args.extend(SmallDisk::limits());
        }
        let mut network = Network::prepare(settings.full, settings.masters, settings.agents)?;
        options.placements = network.places().to_vec();
        options.placements.resize_with(settings.masters + settings.agents, Placement::default);
        let clocks = match Clocks::build(&dir.join("clocks")) {
            Ok(clocks) => Some(clocks),
            Err(error) => {
                notes.push(format!("no clock faults: {error:#}"));
                None
            }
        };
        if let Some(clocks) = &clocks {
            for (host, place) in options.placements.iter_mut().enumerate() {
                place.environment.extend(clocks.environment(host)?);
            }
        }
        let mut cluster = LocalCluster::prepare(options)?;
        let disk = if settings.full {
            Some(SmallDisk::mount(cluster.master_dir(settings.masters - 1))?)
        } else {
            notes.push("no full-disk faults: they require root".to_owned());
            None
        };
        network.open(&cluster).await?;
        for index in 0..settings.masters {
            cluster.start_master(index)?;
        }
        for index in 0..settings.agents {
            cluster.start_agent(index)?;
        }
        cluster.wait_for_leader(WAIT_TIMEOUT).await?;
        let operator = Client::new(cluster.masters())?;
        let registers = RegisterClient::new(cluster.masters())?;
        let ledger: SharedLedger = Arc::new(Mutex::new(Ledger::default()));
        let drivers = Drivers::submit(&operator, &dir.join("drivers"), registers.clone(), ledger.clone())
            .await
            .with_context(|| cluster.log_tails())?;
        let mut tasks = TaskWorkload::start(cluster.masters(), &dir.join("marks"))?;
        if let Some(pause) = Duration::from_secs(1).checked_div(settings.launches) {
            tasks.launch_steadily(pause);
        }
        let stream = settings
            .stream
            .then(|| StreamWorkload::start(cluster.masters(), cluster.dir(), dir.join("streams")))
            .transpose()?;
        let scope = FaultScope {
            masters: settings.masters,
            agents: settings.agents,
            small_disk: disk.is_some(),
            clocks: clocks.is_some(),
            stream: settings.stream,
        };
        let mut campaign = Campaign {
            tasks,
            clients: Clients::start(&cluster.masters(), settings.record.as_deref())?,
            monitor: InvariantMonitor::start(cluster.masters(), cluster.agents())?,
            stream,
            drivers,
            cluster,
            network,
            disk,
            clocks,
            operator,
            http: reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(5)).build()?,
            registers,
            ledger,
            consistency: ConsistencyChecker::default(),
            rng: StdRng::seed_from_u64(settings.seed),
            scope,
            tolerated_exits: Vec::new(),
            notes,
        };
        campaign.wait_until_healthy().await.with_context(|| campaign.cluster.log_tails())?;
        Ok(campaign)
    }

    fn pick_fault(&mut self, only: Option<&str>) -> anyhow::Result<Fault> {
        let mut picked = (0..10_000).map(|_| Fault::random(&mut self.rng, self.scope));
        picked
            .find(|fault| only.is_none_or(|only| fault.kind().contains(only)))
            .with_context(|| format!("no available fault kind contains {:?}", only.unwrap_or_default()))
    }

    async fn cycle(&mut self, number: u64, fault: Fault, report: &mut Report) -> anyhow::Result<Cycle> {
        lock_ledger(&self.ledger).clear_times();
        self.tasks.set_steady(true);
        let before = self.rng.random_range(1..=3);
        let after = self.rng.random_range(1..=3);
        for index in 0..before {
            self.tasks.launch(&format!("c{number}a{index}"));
        }
        // The fault sometimes hits during the launches and sometimes after them.
        tokio::time::sleep(Duration::from_millis(self.rng.random_range(0..150))).await;
        let generation = self.drivers.newest();
        let launches: Vec<String> = (0..after).map(|index| format!("c{number}b{index}")).collect();
        let recovery = Box::pin(self.inject_and_recover(fault, &launches)).await?;
        self.wait_until_healthy().await?;
        self.tasks.set_steady(false);
        self.tasks.wait_for_outcomes().await?;
        self.registers.read(&self.ledger).await;
        report.losses.extend(self.wait_for_convergence().await);
        report.losses.extend(self.consistency.poll(&self.operator, &self.cluster).await);
        let agent_died = matches!(fault, Fault::KillAgent(..));
        let (tally, violations) = self.tasks.check(agent_died)?;
        report.losses.extend(violations);
        if self.drivers.newest() > generation {
            self.check_zombie_fenced(generation, report).await?;
        } else if fault == Fault::KillDriver {
            report.losses.push("a killed driver was not relaunched".to_owned());
        }
        report.losses.append(&mut self.take_violations());
        report.tasks += tally.finished;
        report.dropped += tally.dropped;
        Ok(Cycle { number, fault, recovery, tasks: tally.finished, dropped: tally.dropped })
    }

    /// Returns the violations that the ledger, the histories, the monitor and the stream have found since the last
    /// call.
    pub(super) fn take_violations(&self) -> Vec<String> {
        let mut violations = std::mem::take(&mut lock_ledger(&self.ledger).violations);
        violations.append(&mut self.clients.shared.histories().violations);
        violations.append(&mut self.monitor.take().0);
        if let Some(stream) = &self.stream {
            violations.append(&mut stream.tracker().violations);
        }
        violations
    }

    /// Checks that a write by the superseded launch `generation` is fenced.
    async fn check_zombie_fenced(&mut self, generation: u64, report: &mut Report) -> anyhow::Result<()> {
        let old = self.drivers.launches.iter().find(|launch| launch.generation == generation);
        let token = old.context("the previous launch is unknown")?.token.clone();
        let registers = self.registers.clone();
        if zombie_is_fenced(registers, &self.ledger, generation, &token).await {
            report.zombies_fenced += 1;
        } else {
            report.losses.push(format!("a write of generation {generation} was not fenced"));
        }
        // That launch's own writer must get fenced too.
        eventually("fencing of the previous writer", || async {
            lock_ledger(&self.ledger).fenced.contains(&generation).then_some(())
        })
        .await
    }

    pub(super) async fn stop(self) {
        self.drivers.stop().await;
        self.tasks.stop().await;
    }
}
