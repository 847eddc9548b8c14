//! Stream endurance test: runs one stream for a long time and kills a process every few seconds. No record may be lost
//! or duplicated, and no process may leak memory.
//!
//! This module schedules the kills and computes the figures. The stream itself comes from the harness.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tepui::cluster::Options;

use super::{Settings, inside};
use crate::benches::Figure;
use crate::harness::{MachineLock, SteadyStream, Victim, megabytes};

/// Approximate interval between progress reports.
const TOLD_EVERY: Duration = Duration::from_secs(60);
/// For a pause at least this long, the test prints what all processes logged during it.
const STRANGE: Duration = Duration::from_secs(60);
/// Number of parts of the run whose memory use is compared: start, middle and end.
const PARTS: usize = 3;

/// One kill and the pause that it caused.
#[derive(Clone, Copy, Debug)]
pub struct Death {
    pub victim: Victim,
    /// The longest time between two commits.
    pub pause: Duration,
}

/// A progress report.
#[derive(Clone, Debug)]
pub struct Moment {
    /// Time since the stream started.
    pub at: Duration,
    pub batch: u64,
    pub records: u64,
    pub deaths: usize,
    /// The kill with the longest pause since the previous report.
    pub worst: Option<Death>,
    /// Memory use in MB, by process name.
    pub memory: BTreeMap<String, f64>,
    /// Disk use of the cluster and the stream, in MB.
    pub disk: f64,
}

impl fmt::Display for Moment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Moment { at, batch, records, deaths, memory, disk, .. } = self;
        write!(
            f,
            "{:>6.1} min  batch {batch:>6}  {records:>9} records  {deaths:>4} killed  {:>4.0} MB in {} processes  {disk:>5.0} MB on disk",
            at.as_secs_f64() / 60.0,
            memory.values().sum::<f64>(),
            memory.len(),
        )?;
        let Some(worst) = self.worst else { return Ok(()) };
        write!(f, "  no commit for up to {} ms ({})", worst.pause.as_millis(), worst.victim.describe())
    }
}

/// Results of an endurance run.
#[derive(Clone, Debug, Default)]
pub struct Endured {
    pub lasted: Duration,
    /// Number of distinct records read.
    pub records: u64,
    pub deaths: Vec<Death>,
    pub moments: Vec<Moment>,
    /// Result of the recount: `each once`, or a description of the lost, wrong or duplicate records. `None` without
    /// `python3`.
    pub recount: Option<String>,
    /// Servers that exited unexpectedly, with their last log lines.
    pub ended: Vec<String>,
}

impl Endured {
    /// Returns true if no server exited unexpectedly and the recount, if it ran, found no lost or duplicate records.
    pub fn is_whole(&self) -> bool {
        self.ended.is_empty() && self.recount.as_deref().is_none_or(|found| found == "each once")
    }

    /// Returns each process's median memory use in each third of the run, in MB. `None` marks a third without samples.
    pub fn memory(&self) -> Vec<(&str, [Option<f64>; PARTS])> {
        let count = self.moments.len();
        let parts = [0, 1, 2].map(|part| {
            let first = part * count / PARTS;
            // In a short run, one sample may cover several parts.
            let end = ((part + 1) * count / PARTS).max(first + 1).min(count);
            &self.moments[first..end]
        });
        let names: BTreeSet<&str> =
            self.moments.iter().flat_map(|moment| moment.memory.keys().map(String::as_str)).collect();
        let median = |moments: &[Moment], name: &str| {
            let mut all: Vec<f64> =
                moments.iter().filter_map(|moment| moment.memory.get(name)).copied().collect();
            all.sort_by(f64::total_cmp);
            all.get(all.len() / 2).copied()
        };
        names.into_iter().map(|name| (name, parts.map(|moments| median(moments, name)))).collect()
    }

    /// Returns the commit pauses by victim and overall.
    pub fn figures(&self) -> Vec<Figure> {
        let samples = |is_one: &dyn Fn(Victim) -> bool| -> Vec<f64> {
            let deaths = self.deaths.iter().filter(|death| is_one(death.victim));
            deaths.map(|death| death.pause.as_secs_f64() * 1_000.0).collect()
        };
        let figure = |what: &str, samples| Figure::of("R5", what, "ms", "", samples);
        let by_victim = Victim::ALL.into_iter().filter_map(|victim| {
            let samples = samples(&|one| one == victim);
            (!samples.is_empty()).then(|| figure(victim.describe(), samples))
        });
        by_victim.chain([figure("any of them", samples(&|_| true))]).collect()
    }

    fn look(&mut self, stream: &SteadyStream, folder: &Path, at: Duration) -> &Moment {
        let told = self.moments.last().map_or(0, |moment| moment.deaths);
        let (batch, records) = stream.position();
        self.moments.push(Moment {
            at,
            batch,
            records,
            deaths: self.deaths.len(),
            worst: self.deaths[told..].iter().copied().max_by_key(|death| death.pause),
            memory: stream.memory(),
            disk: megabytes(folder),
        });
        &self.moments[self.moments.len() - 1]
    }
}

/// Streams `length` of input at its real-time rate, kills a process every `every`, and passes progress reports to
/// `tell`. The run exceeds `length` by the total time without a driver. Only the cluster settings, `seed` and `keep`
/// apply.
///
/// # Errors
/// When the stream does not start or does not resume. Its directory is then kept, as it is after a loss.
pub async fn endure(
    settings: &Settings,
    length: Duration,
    every: Duration,
    mut tell: impl FnMut(&Moment),
) -> anyhow::Result<Endured> {
    let _lock = tokio::task::block_in_place(MachineLock::shared)?;
    let mut folder = tempfile::Builder::new().prefix(&inside::folder_prefix()).tempdir()?;
    folder.disable_cleanup(settings.keep);
    let endured = Box::pin(live(settings, folder.path(), length, every, &mut tell)).await;
    if !endured.as_ref().is_ok_and(Endured::is_whole) {
        folder.disable_cleanup(true);
        eprintln!("logs and data are kept in {} until the next campaign", folder.path().display());
    }
    endured
}

async fn live(
    settings: &Settings,
    folder: &Path,
    length: Duration,
    every: Duration,
    tell: &mut impl FnMut(&Moment),
) -> anyhow::Result<Endured> {
    let mut options = Options::new(&settings.executable, folder.join("cluster"));
    options.masters = settings.masters;
    options.agents = settings.agents;
    options.master_args.clone_from(&settings.master_args);
    let mut stream = Box::pin(SteadyStream::start(options, folder, Some(length))).await?;
    let (mut random, began) = (StdRng::seed_from_u64(settings.seed), Instant::now());
    let mut endured = Endured::default();
    tell(endured.look(&stream, folder, Duration::ZERO));
    let (mut due, mut told) = (began, began);
    loop {
        // Do not catch up on missed kills: the stream would be hit repeatedly before it has recovered.
        due = (due + every).max(Instant::now());
        tokio::time::sleep_until(due.into()).await;
        let victim = Victim::ALL[random.random_range(0..Victim::ALL.len())];
        let struck = Box::pin(stream.strike(victim)).await;
        let struck = struck.with_context(|| format!("after {} kills", endured.deaths.len()))?;
        let Some(struck) = struck else { break };
        if struck.pause >= STRANGE {
            eprintln!(
                "{} killed: no commit for {:?}\n{}",
                victim.describe(),
                struck.pause,
                struck.said.join("\n")
            );
        }
        endured.deaths.push(Death { victim, pause: struck.pause });
        if told.elapsed() >= TOLD_EVERY {
            told = Instant::now();
            tell(endured.look(&stream, folder, began.elapsed()));
        }
    }
    endured.recount = Box::pin(stream.recount()).await?;
    endured.lasted = began.elapsed();
    endured.records = stream.position().1;
    endured.ended = stream.ended().to_vec();
    Ok(endured)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endured(moments: u32) -> Endured {
        let moment = |number: u32| Moment {
            at: Duration::ZERO,
            batch: 0,
            records: 0,
            deaths: 0,
            worst: None,
            memory: BTreeMap::from([("master-1".to_owned(), f64::from(number))]),
            disk: 0.0,
        };
        Endured { moments: (1..=moments).map(moment).collect(), ..Endured::default() }
    }

    #[test]
    fn memory_is_reported_for_each_third_of_the_run() {
        for (moments, expected) in [(1, [1.0, 1.0, 1.0]), (2, [1.0, 1.0, 2.0]), (9, [2.0, 5.0, 8.0])] {
            assert_eq!(endured(moments).memory(), [("master-1", expected.map(Some))], "{moments} samples");
        }
        let mut endured = endured(9);
        endured.moments[8].memory.insert("driver-1".to_owned(), 7.0);
        assert_eq!(endured.memory()[0], ("driver-1", [None, None, Some(7.0)]));
        assert!(Endured::default().memory().is_empty());
    }

    #[test]
    fn lost_records_and_unexpected_exits_fail_the_run() {
        let mut endured = Endured::default();
        assert!(endured.is_whole());
        endured.recount = Some("each once".to_owned());
        assert!(endured.is_whole());
        endured.ended.push("master-2".to_owned());
        assert!(!endured.is_whole());
        let lost = Endured { recount: Some("1 lost".to_owned()), ..Endured::default() };
        assert!(!lost.is_whole());
    }

    #[test]
    fn kills_are_counted_by_victim() {
        let death = |victim, ms| Death { victim, pause: Duration::from_millis(ms) };
        let deaths = vec![death(Victim::Driver, 5), death(Victim::Leader, 7), death(Victim::Driver, 9)];
        let figures = Endured { deaths, ..Endured::default() }.figures();
        let found: Vec<_> = figures.iter().map(|one| (one.what.as_str(), one.n, one.max)).collect();
        assert_eq!(found, [("driver", 2, 9.0), ("leading master", 1, 7.0), ("any of them", 3, 9.0)]);
    }
}
