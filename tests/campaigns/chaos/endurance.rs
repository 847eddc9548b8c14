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
use rand::{RngExt, SeedableRng};
use tepui::cluster::Options;
use tepui_testkit::EACH_ONCE;

use super::{Settings, isolation};
use crate::figure::Figure;
use crate::harness::{MachineLock, SteadyStream, Victim, disk_usage_mb};

/// Approximate interval between progress reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);
/// For a pause at least this long, the test prints what all processes logged during it.
const LONG_PAUSE: Duration = Duration::from_secs(60);
/// Number of parts of the run whose memory use is compared: start, middle and end.
const PARTS: usize = 3;

#[derive(Clone, Copy, Debug)]
pub struct KillRecord {
    pub victim: Victim,
    /// The longest time between two commits.
    pub pause: Duration,
}

#[derive(Clone, Debug)]
pub struct ProgressReport {
    /// Time since the stream started.
    pub at: Duration,
    pub batch: u64,
    pub records: u64,
    pub kills: usize,
    /// The kill with the longest pause since the previous report.
    pub worst: Option<KillRecord>,
    /// Memory use in MB, by process name.
    pub memory: BTreeMap<String, f64>,
    /// Disk use of the cluster and the stream, in MB.
    pub disk: f64,
}

impl fmt::Display for ProgressReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProgressReport { at, batch, records, kills, memory, disk, .. } = self;
        write!(
            f,
            "{:>6.1} min  batch {batch:>6}  {records:>9} records  {kills:>4} killed  {:>4.0} MB in {} processes  {disk:>5.0} MB on disk",
            at.as_secs_f64() / 60.0,
            memory.values().sum::<f64>(),
            memory.len(),
        )?;
        let Some(worst) = self.worst else { return Ok(()) };
        write!(f, "  no commit for up to {} ms ({})", worst.pause.as_millis(), worst.victim.describe())
    }
}

#[derive(Clone, Debug, Default)]
pub struct EnduranceReport {
    pub duration: Duration,
    /// Number of distinct records read.
    pub records: u64,
    pub kills: Vec<KillRecord>,
    pub samples: Vec<ProgressReport>,
    /// Result of the recount: `each once`, or a description of the lost, wrong or duplicate records.
    pub recount: String,
    /// Servers that exited unexpectedly, with their last log lines.
    pub unexpected_exits: Vec<String>,
}

impl EnduranceReport {
    /// Returns true if no server exited unexpectedly and the recount found no lost or duplicate records.
    pub fn is_clean(&self) -> bool {
        self.unexpected_exits.is_empty() && self.recount == EACH_ONCE
    }

    /// Returns each process's median memory use in each third of the run, in MB. `None` marks a third without samples.
    pub fn memory(&self) -> Vec<(&str, [Option<f64>; PARTS])> {
        let count = self.samples.len();
        let parts = [0, 1, 2].map(|part| {
            let first = part * count / PARTS;
            // In a short run, one sample may cover several parts.
            let end = ((part + 1) * count / PARTS).max(first + 1).min(count);
            &self.samples[first..end]
        });
        let names: BTreeSet<&str> =
            self.samples.iter().flat_map(|sample| sample.memory.keys().map(String::as_str)).collect();
        let median = |samples: &[ProgressReport], name: &str| {
            let mut all: Vec<f64> =
                samples.iter().filter_map(|sample| sample.memory.get(name)).copied().collect();
            all.sort_by(f64::total_cmp);
            all.get(all.len() / 2).copied()
        };
        names.into_iter().map(|name| (name, parts.map(|samples| median(samples, name)))).collect()
    }

    /// Returns the commit pauses by victim and overall.
    pub fn figures(&self) -> Vec<Figure> {
        let samples = |filter: &dyn Fn(Victim) -> bool| -> Vec<f64> {
            let kills = self.kills.iter().filter(|kill| filter(kill.victim));
            kills.map(|kill| kill.pause.as_secs_f64() * 1_000.0).collect()
        };
        let figure = |what: &str, samples| Figure::of("R5", what, "ms", "", samples);
        let by_victim = Victim::ALL.into_iter().filter_map(|victim| {
            let samples = samples(&|other| other == victim);
            (!samples.is_empty()).then(|| figure(victim.describe(), samples))
        });
        by_victim.chain([figure("any of them", samples(&|_| true))]).collect()
    }

    fn sample(&mut self, stream: &SteadyStream, dir: &Path, at: Duration) -> &ProgressReport {
        let reported = self.samples.last().map_or(0, |sample| sample.kills);
        let (batch, records) = stream.position();
        self.samples.push(ProgressReport {
            at,
            batch,
            records,
            kills: self.kills.len(),
            worst: self.kills[reported..].iter().copied().max_by_key(|kill| kill.pause),
            memory: stream.memory(),
            disk: disk_usage_mb(dir),
        });
        &self.samples[self.samples.len() - 1]
    }
}

/// Streams `length` of input at its real-time rate, kills a process every `interval`, and passes progress reports to
/// `on_progress`. The run exceeds `length` by the total time without a driver. Only the cluster settings, `seed` and
/// `keep` apply.
///
/// # Errors
/// When the stream does not start or does not resume. Its directory is then kept, as it is after a loss.
pub async fn run_endurance(
    settings: &Settings,
    length: Duration,
    interval: Duration,
    mut on_progress: impl FnMut(&ProgressReport),
) -> anyhow::Result<EnduranceReport> {
    let _lock = tokio::task::block_in_place(MachineLock::shared)?;
    let mut dir = tempfile::Builder::new().prefix(&isolation::dir_prefix()).tempdir()?;
    dir.disable_cleanup(settings.keep);
    let report = Box::pin(run_with_kills(settings, dir.path(), length, interval, &mut on_progress)).await;
    if !report.as_ref().is_ok_and(EnduranceReport::is_clean) {
        dir.disable_cleanup(true);
        eprintln!("logs and data are kept in {} until the next campaign", dir.path().display());
    }
    report
}

async fn run_with_kills(
    settings: &Settings,
    dir: &Path,
    length: Duration,
    interval: Duration,
    on_progress: &mut impl FnMut(&ProgressReport),
) -> anyhow::Result<EnduranceReport> {
    let mut options = Options::new(&settings.executable, dir.join("cluster"));
    options.masters = settings.masters;
    options.agents = settings.agents;
    options.master_args.clone_from(&settings.master_args);
    let mut stream = Box::pin(SteadyStream::start(options, dir, Some(length))).await?;
    let (mut rng, start) = (StdRng::seed_from_u64(settings.seed), Instant::now());
    let mut report = EnduranceReport::default();
    on_progress(report.sample(&stream, dir, Duration::ZERO));
    let (mut due, mut reported_at) = (start, start);
    loop {
        // Do not catch up on missed kills: the stream would be hit repeatedly before it has recovered.
        due = (due + interval).max(Instant::now());
        tokio::time::sleep_until(due.into()).await;
        let victim = Victim::ALL[rng.random_range(0..Victim::ALL.len())];
        let impact = Box::pin(stream.kill_and_recover(victim)).await;
        let impact = impact.with_context(|| format!("after {} kills", report.kills.len()))?;
        let Some(impact) = impact else { break };
        if impact.pause >= LONG_PAUSE {
            eprintln!(
                "{} killed: no commit for {:?}\n{}",
                victim.describe(),
                impact.pause,
                impact.log_lines.join("\n")
            );
        }
        report.kills.push(KillRecord { victim, pause: impact.pause });
        if reported_at.elapsed() >= REPORT_INTERVAL {
            reported_at = Instant::now();
            on_progress(report.sample(&stream, dir, start.elapsed()));
        }
    }
    report.recount = Box::pin(stream.recount()).await?;
    report.duration = start.elapsed();
    report.records = stream.position().1;
    report.unexpected_exits = stream.unexpected_exits().to_vec();
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report_with_samples(samples: u32) -> EnduranceReport {
        let sample = |number: u32| ProgressReport {
            at: Duration::ZERO,
            batch: 0,
            records: 0,
            kills: 0,
            worst: None,
            memory: BTreeMap::from([("master-1".to_owned(), f64::from(number))]),
            disk: 0.0,
        };
        EnduranceReport { samples: (1..=samples).map(sample).collect(), ..EnduranceReport::default() }
    }

    #[test]
    fn memory_is_reported_for_each_third_of_the_run() {
        for (samples, expected) in [(1, [1.0, 1.0, 1.0]), (2, [1.0, 1.0, 2.0]), (9, [2.0, 5.0, 8.0])] {
            assert_eq!(
                report_with_samples(samples).memory(),
                [("master-1", expected.map(Some))],
                "{samples} samples"
            );
        }
        let mut report = report_with_samples(9);
        report.samples[8].memory.insert("driver-1".to_owned(), 7.0);
        assert_eq!(report.memory()[0], ("driver-1", [None, None, Some(7.0)]));
        assert!(EnduranceReport::default().memory().is_empty());
    }

    #[test]
    fn lost_records_and_unexpected_exits_fail_the_run() {
        let mut report = EnduranceReport::default();
        assert!(!report.is_clean(), "the recount has not run");
        report.recount = EACH_ONCE.to_owned();
        assert!(report.is_clean());
        report.unexpected_exits.push("master-2".to_owned());
        assert!(!report.is_clean());
        let lost = EnduranceReport { recount: "1 lost".to_owned(), ..EnduranceReport::default() };
        assert!(!lost.is_clean());
    }

    #[test]
    fn kills_are_counted_by_victim() {
        let kill = |victim, ms| KillRecord { victim, pause: Duration::from_millis(ms) };
        let kills = vec![kill(Victim::Driver, 5), kill(Victim::Leader, 7), kill(Victim::Driver, 9)];
        let figures = EnduranceReport { kills, ..EnduranceReport::default() }.figures();
        let actual: Vec<_> =
            figures.iter().map(|figure| (figure.what.as_str(), figure.n, figure.max)).collect();
        assert_eq!(actual, [("driver", 2, 9.0), ("leading master", 1, 7.0), ("any of them", 3, 9.0)]);
    }
}
