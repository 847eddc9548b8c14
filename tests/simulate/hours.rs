//! A stream on a clock of its own: hours of it in minutes. The engine, its files and its register's fence are the real ones; its drivers die at every
//! point between their steps. Owns the deaths and the recount. What masters and executors do about a death is tried elsewhere.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tepui_streaming::driver::{EngineError, Point, Probe, Stopped};
use tepui_streaming::local::{self, MemoryRegister};
use tepui_streaming::{Disk, Job};
use tepui_testkit::pss;
use tokio::time::{Instant, sleep};

const PARTITIONS: u64 = 2;
/// Records a second of each partition.
const PER_SECOND: u64 = 10;
const WINDOW_SECONDS: u64 = 10;
/// Where a driver may die: all but the one between two files of a batch, which has one here.
const POINTS: [Point; 7] = [
    Point::Claimed,
    Point::Recovered,
    Point::Planned,
    Point::MidSlots,
    Point::BeforeCommit,
    Point::Committed,
    Point::Published,
];
/// A driver lives this long at most, milliseconds.
const LIFE_MS: u64 = 600_000;
/// From a death to the next driver.
const BACKOFF: Duration = Duration::from_millis(500);

/// How far the stream has come after one more of its hours.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hour {
    pub(crate) number: u64,
    pub(crate) drivers: u64,
    /// Memory of this process, MB.
    pub(crate) memory: f64,
}

/// The whole run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Streamed {
    /// From the first driver to the end.
    pub(crate) simulated: Duration,
    pub(crate) drivers: u64,
    pub(crate) batches: u64,
    pub(crate) records: u64,
}

/// Stops an engine where it is, once its time has come.
#[derive(Clone)]
struct Death {
    point: Point,
    at: Instant,
}

impl Probe for Death {
    async fn reach(&self, point: Point, _: u64) -> Result<(), Stopped> {
        if point == self.point && Instant::now() >= self.at { Err(Stopped(point)) } else { Ok(()) }
    }
}

/// Streams for so many minutes of simulated time, and tells each hour.
///
/// # Errors
/// When the stream stops by itself, or a record is lost or counts twice.
pub(crate) fn stream(seed: u64, minutes: u64, tell: impl FnMut(Hour)) -> anyhow::Result<Streamed> {
    // The clock stands while files are written, and goes on to the next moment at which something is due.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().start_paused(true).build()?;
    runtime.block_on(Box::pin(live(seed, minutes * 60, tell)))
}

async fn live(seed: u64, seconds: u64, mut tell: impl FnMut(Hour)) -> anyhow::Result<Streamed> {
    let folder = tempfile::tempdir()?;
    let job = job(folder.path(), seconds)?;
    let (register, began) = (MemoryRegister::default(), Instant::now());
    let (mut random, mut drivers, mut hours) = (SmallRng::seed_from_u64(seed), 0, 0);
    let last = loop {
        let generation = register.next_generation();
        drivers += 1;
        let point = POINTS[random.random_range(0..POINTS.len())];
        // The first two are reached once, at the beginning.
        let early = matches!(point, Point::Claimed | Point::Recovered);
        let life_ms = if early { 0 } else { random.random_range(0..LIFE_MS) };
        let death = Death { point, at: Instant::now() + Duration::from_millis(life_ms) };
        let driver = Box::pin(local::run_generation(&job, &register, generation, death, Disk::VOLATILE));
        match driver.await {
            Ok(last) => break last,
            Err(EngineError::Stopped(_)) => {}
            Err(EngineError::Slot(failure)) if failure.message.contains("stopped at") => {}
            Err(error) => anyhow::bail!("driver {generation} of seed {seed}: {error}"),
        }
        let passed = began.elapsed().as_secs() / 3_600;
        if passed > hours {
            hours = passed;
            tell(Hour { number: hours, drivers, memory: pss(std::process::id().cast_signed())? });
        }
        sleep(BACKOFF).await;
    };
    recount(&job, seconds)?;
    let (batches, records) = (last.committed.batch, last.totals.records);
    anyhow::ensure!(records == PARTITIONS * PER_SECOND * seconds, "{records} records were read");
    Ok(Streamed { simulated: began.elapsed(), drivers, batches, records })
}

fn job(folder: &Path, seconds: u64) -> anyhow::Result<Job> {
    let root = folder.display();
    let text = format!(
        "name = 'hours'\nslots = 2\n[source]\nkind = 'generator'\npartitions = {PARTITIONS}\nrecords_per_second = {PER_SECOND}\n\
         records = {}\n[window]\nsize = '{WINDOW_SECONDS}s'\n[aggregate]\nkeys = ['partition']\n\
         values = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'amount', as = 'sum' }}]\n\
         [sink]\nkind = 'files'\npath = '{root}/out'\n[checkpoint]\npath = '{root}/state'\n",
        PER_SECOND * seconds
    );
    Ok(Job::from_toml_str(&text)?)
}

/// Each window of each partition has its numbers, which its sum tells, in one row.
fn recount(job: &Job, seconds: u64) -> anyhow::Result<()> {
    let each = PER_SECOND * WINDOW_SECONDS;
    let up_to = |last: u64| last * (last + 1) / 2;
    let sum = |window: u64| up_to((window + 1) * each) - up_to(window * each);
    let windows =
        |partition: u64| (0..seconds / WINDOW_SECONDS).map(move |window| (partition, each, sum(window)));
    let mut expected: BTreeSet<(u64, u64, u64)> = (0..PARTITIONS).flat_map(windows).collect();
    for file in local::published_files(&job.sink.path)? {
        for row in csv::Reader::from_path(&file)?.records() {
            let row = row?;
            let number = |index: usize| row[index].parse::<u64>();
            // Behind the window's beginning and end.
            let found = (number(2)?, number(3)?, number(4)?);
            anyhow::ensure!(expected.remove(&found), "{}: {found:?} is wrong or there twice", file.display());
        }
    }
    anyhow::ensure!(
        expected.is_empty(),
        "{} windows are lost, such as {:?}",
        expected.len(),
        expected.first()
    );
    Ok(())
}
