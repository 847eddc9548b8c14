//! Long-running stream simulation on a virtual clock, which runs hours of a stream in minutes.
//!
//! The engine, its files and the fencing of its register are real. This module crashes the drivers at every point
//! between their steps and verifies the output. Other tests cover how masters and executors react to a crash.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tepui_streaming::driver::{EngineError, Point, Probe, Stopped};
use tepui_streaming::local::{self, MemoryRegister};
use tepui_streaming::{Disk, Job};
use tepui_testkit::pss;
use tokio::time::{Instant, sleep};

const PARTITIONS: u64 = 2;
const RECORDS_PER_SECOND: u64 = 10;
const WINDOW_SECONDS: u64 = 10;
/// Crash points of a driver. The point between two files of a batch is omitted, because a batch has one file here.
const CRASH_POINTS: [Point; 7] = [
    Point::Claimed,
    Point::Recovered,
    Point::Planned,
    Point::MidSlots,
    Point::BeforeCommit,
    Point::Committed,
    Point::Published,
];
const MAX_DRIVER_LIFETIME_MS: u64 = 600_000;
/// Delay between a crash and the next driver.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// Progress report after each simulated hour.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HourlyProgress {
    pub(crate) number: u64,
    pub(crate) drivers: u64,
    /// Memory use of this process, in MB.
    pub(crate) memory_mb: f64,
}

/// Results of the whole run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct StreamReport {
    /// Simulated time from the first driver's start to the end.
    pub(crate) simulated: Duration,
    pub(crate) drivers: u64,
    pub(crate) batches: u64,
    pub(crate) records: u64,
}

/// Stops the engine when it reaches `point` at or after time `at`.
#[derive(Clone)]
struct CrashProbe {
    point: Point,
    at: Instant,
}

impl Probe for CrashProbe {
    async fn reach(&self, point: Point, _: u64) -> Result<(), Stopped> {
        if point == self.point && Instant::now() >= self.at { Err(Stopped(point)) } else { Ok(()) }
    }
}

/// Runs a stream for `minutes` of simulated time and calls `on_hour` after each hour.
///
/// # Errors
/// When the stream fails, or a record is lost or duplicated.
pub(crate) fn run_stream(
    seed: u64,
    minutes: u64,
    on_hour: impl FnMut(HourlyProgress),
) -> anyhow::Result<StreamReport> {
    // The paused clock stands still during file I/O, and otherwise jumps to the next timer.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build()?;
    runtime.block_on(Box::pin(run_drivers(seed, minutes * 60, on_hour)))
}

async fn run_drivers(
    seed: u64,
    seconds: u64,
    mut on_hour: impl FnMut(HourlyProgress),
) -> anyhow::Result<StreamReport> {
    let dir = tempfile::tempdir()?;
    let job = job(dir.path(), seconds)?;
    let (register, start) = (MemoryRegister::default(), Instant::now());
    let (mut rng, mut drivers, mut hours) = (SmallRng::seed_from_u64(seed), 0, 0);
    let last = loop {
        let generation = register.next_generation();
        drivers += 1;
        let point = CRASH_POINTS[rng.random_range(0..CRASH_POINTS.len())];
        // These two points are reached only once, at startup.
        let early = matches!(point, Point::Claimed | Point::Recovered);
        let lifetime_ms = if early { 0 } else { rng.random_range(0..MAX_DRIVER_LIFETIME_MS) };
        let probe = CrashProbe { point, at: Instant::now() + Duration::from_millis(lifetime_ms) };
        let driver = Box::pin(local::run_generation(&job, &register, generation, probe, Disk::VOLATILE));
        match driver.await {
            Ok(last) => break last,
            Err(EngineError::Stopped(_)) => {}
            Err(EngineError::Slot(failure)) if failure.message.contains("stopped at") => {}
            Err(error) => anyhow::bail!("driver {generation} of seed {seed}: {error}"),
        }
        let passed = start.elapsed().as_secs() / 3_600;
        if passed > hours {
            hours = passed;
            on_hour(HourlyProgress {
                number: hours,
                drivers,
                memory_mb: pss(std::process::id().cast_signed())?,
            });
        }
        sleep(RESTART_DELAY).await;
    };
    verify_output(&job, seconds)?;
    let (batches, records) = (last.committed.batch, last.totals.records);
    anyhow::ensure!(records == PARTITIONS * RECORDS_PER_SECOND * seconds, "{records} records were read");
    Ok(StreamReport { simulated: start.elapsed(), drivers, batches, records })
}

fn job(dir: &Path, seconds: u64) -> anyhow::Result<Job> {
    let root = dir.display();
    let text = format!(
        "name = 'hours'\nslots = 2\n[source]\nkind = 'generator'\npartitions = {PARTITIONS}\nrecords_per_second = {RECORDS_PER_SECOND}\n\
         records = {}\n[window]\nsize = '{WINDOW_SECONDS}s'\n[aggregate]\nkeys = ['partition']\n\
         values = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'amount', as = 'sum' }}]\n\
         [sink]\nkind = 'files'\npath = '{root}/out'\n[checkpoint]\npath = '{root}/state'\n",
        RECORDS_PER_SECOND * seconds
    );
    Ok(Job::from_toml_str(&text)?)
}

/// Checks that each window of each partition has exactly one row, with the expected count and sum. The sum identifies
/// the window's records.
fn verify_output(job: &Job, seconds: u64) -> anyhow::Result<()> {
    let per_window = RECORDS_PER_SECOND * WINDOW_SECONDS;
    let up_to = |last: u64| last * (last + 1) / 2;
    let sum = |window: u64| up_to((window + 1) * per_window) - up_to(window * per_window);
    let windows = |partition: u64| {
        (0..seconds / WINDOW_SECONDS).map(move |window| (partition, per_window, sum(window)))
    };
    let mut expected: BTreeSet<(u64, u64, u64)> = (0..PARTITIONS).flat_map(windows).collect();
    for file in local::published_files(&job.sink.path)? {
        for row in csv::Reader::from_path(&file)?.records() {
            let row = row?;
            let number = |index: usize| row[index].parse::<u64>();
            // Columns 0 and 1 are the window's start and end.
            let actual = (number(2)?, number(3)?, number(4)?);
            anyhow::ensure!(
                expected.remove(&actual),
                "{}: {actual:?} is wrong or duplicated",
                file.display()
            );
        }
    }
    anyhow::ensure!(
        expected.is_empty(),
        "{} windows are missing, such as {:?}",
        expected.len(),
        expected.first()
    );
    Ok(())
}
