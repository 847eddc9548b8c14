//! Flapping network test: brief, repeated link interruptions.
//!
//! This scenario permanently broke Mesos with Chronos in 2015: the scheduler was removed or never reconnected, and its
//! jobs did not run again until an operator restarted it.
//!
//! The test briefly interrupts every link, one at a time and all at once, while a scheduler with default settings
//! launches jobs. The scheduler must always recover on its own, with the same framework ID.

use std::time::{Duration, Instant};

use anyhow::Context;
use rand::Rng;

use super::network::{Site, Trouble, Weather, between, links, sites};
use super::run::Campaign;
use super::{Settings, inside};
use crate::harness::MachineLock;

/// Ranges for the duration of an interruption and of the pause before the next one, in milliseconds.
const INTERRUPTED: (u64, u64) = (50, 900);
const WHOLE: (u64, u64) = (20, 300);

/// Results of the flapping network test.
#[derive(Clone, Debug, Default)]
pub struct Brief {
    pub interruptions: u64,
    /// Jobs that ran exactly once.
    pub jobs: usize,
    /// Jobs that were reported to the scheduler as not run.
    pub dropped: usize,
    /// For each round, the time until a job submitted right after it had finished, in milliseconds.
    pub goes_on_after: Vec<f64>,
    /// Violated guarantees.
    pub losses: Vec<String>,
}

/// Runs `rounds` rounds. Each interrupts every link in two ways: by dropping packets and by resetting connections.
///
/// # Errors
/// When the cluster does not start, or jobs stop running.
pub async fn interrupt(settings: &Settings, rounds: u64) -> anyhow::Result<Brief> {
    let _lock = tokio::task::block_in_place(MachineLock::shared)?;
    let folder = tempfile::Builder::new().prefix(&inside::folder_prefix()).tempdir()?;
    let mut campaign = Box::pin(Campaign::start(settings, folder.path())).await?;
    let mut brief = Brief::default();
    for round in 1..=rounds {
        Box::pin(campaign.round(round, &mut brief))
            .await
            .with_context(|| format!("round {round}\n{}", campaign.cluster.log_tails()))?;
        if !brief.losses.is_empty() {
            break;
        }
    }
    campaign.end().await;
    Ok(brief)
}

impl Campaign {
    async fn round(&mut self, round: u64, brief: &mut Brief) -> anyhow::Result<()> {
        self.tasks.go_on(true);
        let (masters, agents) = (self.reach.masters, self.reach.agents);
        let mut turns: Vec<(Vec<Site>, Vec<Site>)> =
            links(masters, agents).into_iter().map(|(one, other)| (vec![one], vec![other])).collect();
        // The last turn interrupts all links at once.
        turns.push(((0..masters).map(Site::Master).collect(), sites(masters, agents)));
        for (ones, others) in &turns {
            for trouble in [Trouble::Cut, Trouble::Broken] {
                let (interrupted, whole) = (self.moment(INTERRUPTED), self.moment(WHOLE));
                self.network.set(between(ones, others, trouble))?;
                tokio::time::sleep(interrupted).await;
                self.network.set(Weather::new())?;
                tokio::time::sleep(whole).await;
                self.look()?;
                brief.interruptions += 1;
            }
        }
        let since = Instant::now();
        self.tasks.go_on(false);
        self.tasks.launch(&format!("after-round-{round}"));
        self.tasks.settle().await.context("jobs stopped running")?;
        brief.goes_on_after.push(since.elapsed().as_secs_f64() * 1_000.0);
        self.healthy().await?;
        let (tally, wrong) = self.tasks.check(false)?;
        brief.jobs += tally.finished;
        brief.dropped += tally.dropped;
        brief.losses.extend(wrong);
        brief.losses.extend(self.differing().await);
        brief.losses.extend(self.broken_promises());
        let ids = self.tasks.ids();
        if ids.len() != 1 {
            brief.losses.push(format!("the scheduler's framework ID changed: {ids:?}"));
        }
        let known = self.operator.get_frameworks().await?;
        if !known.completed_frameworks.is_empty() || known.frameworks.iter().any(|one| !one.active()) {
            brief.losses.push("a framework was removed or is inactive".to_owned());
        }
        Ok(())
    }

    fn moment(&mut self, (least, most): (u64, u64)) -> Duration {
        Duration::from_millis(self.random.random_range(least..=most))
    }
}
