//! Flapping network test: brief, repeated link interruptions.
//!
//! This scenario permanently broke Mesos with Chronos in 2015: the scheduler was removed or never reconnected, and its
//! jobs did not run again until an operator restarted it.
//!
//! The test briefly interrupts every link, one at a time and all at once, while a scheduler with default settings
//! launches jobs. The scheduler must always recover on its own, with the same framework ID.

use std::time::{Duration, Instant};

use anyhow::Context;
use rand::RngExt;

use super::network::{LinkFault, NetworkFaults, Site, between, links, sites};
use super::run::Campaign;
use super::{Settings, isolation};
use crate::harness::MachineLock;

/// Ranges for the duration of an interruption and of the pause before the next one, in milliseconds.
const DOWN_MS: (u64, u64) = (50, 900);
const UP_MS: (u64, u64) = (20, 300);

#[derive(Clone, Debug, Default)]
pub struct FlappingReport {
    pub interruptions: u64,
    /// Jobs that ran exactly once.
    pub jobs: usize,
    /// Jobs that were reported to the scheduler as not run.
    pub dropped: usize,
    /// For each round, the time until a job submitted right after it had finished, in milliseconds.
    pub recovery_ms: Vec<f64>,
    /// Violated guarantees.
    pub losses: Vec<String>,
}

/// Runs `rounds` rounds. Each interrupts every link in two ways: by dropping packets and by resetting connections.
pub async fn run_flapping(settings: &Settings, rounds: u64) -> anyhow::Result<FlappingReport> {
    let _lock = tokio::task::block_in_place(MachineLock::shared)?;
    let dir = tempfile::Builder::new().prefix(&isolation::dir_prefix()).tempdir()?;
    let mut campaign = Box::pin(Campaign::start(settings, dir.path())).await?;
    let mut report = FlappingReport::default();
    for round in 1..=rounds {
        Box::pin(campaign.round(round, &mut report))
            .await
            .with_context(|| format!("round {round}\n{}", campaign.cluster.log_tails()))?;
        if !report.losses.is_empty() {
            break;
        }
    }
    campaign.stop().await;
    Ok(report)
}

impl Campaign {
    async fn round(&mut self, round: u64, report: &mut FlappingReport) -> anyhow::Result<()> {
        self.tasks.set_steady(true);
        let (masters, agents) = (self.scope.masters, self.scope.agents);
        let mut turns: Vec<(Vec<Site>, Vec<Site>)> =
            links(masters, agents).into_iter().map(|(one, other)| (vec![one], vec![other])).collect();
        // The last turn interrupts all links at once.
        turns.push(((0..masters).map(Site::Master).collect(), sites(masters, agents)));
        for (ones, others) in &turns {
            for fault in [LinkFault::Cut, LinkFault::Broken] {
                let (down, up) = (self.random_duration(DOWN_MS), self.random_duration(UP_MS));
                self.network.set(between(ones, others, fault))?;
                tokio::time::sleep(down).await;
                self.network.set(NetworkFaults::new())?;
                tokio::time::sleep(up).await;
                self.detect_launches()?;
                report.interruptions += 1;
            }
        }
        let since = Instant::now();
        self.tasks.set_steady(false);
        self.tasks.launch(&format!("after-round-{round}"));
        self.tasks.wait_for_outcomes().await.context("jobs stopped running")?;
        report.recovery_ms.push(since.elapsed().as_secs_f64() * 1_000.0);
        self.wait_until_healthy().await?;
        let (tally, violations) = self.tasks.check(false)?;
        report.jobs += tally.finished;
        report.dropped += tally.dropped;
        report.losses.extend(violations);
        report.losses.extend(self.wait_for_convergence().await);
        report.losses.extend(self.take_violations());
        let ids = self.tasks.ids();
        if ids.len() != 1 {
            report.losses.push(format!("the scheduler's framework ID changed: {ids:?}"));
        }
        let frameworks = self.operator.get_frameworks().await?;
        if !frameworks.completed_frameworks.is_empty()
            || frameworks.frameworks.iter().any(|one| !one.active())
        {
            report.losses.push("a framework was removed or is inactive".to_owned());
        }
        Ok(())
    }

    fn random_duration(&mut self, (min, max): (u64, u64)) -> Duration {
        Duration::from_millis(self.rng.random_range(min..=max))
    }
}
