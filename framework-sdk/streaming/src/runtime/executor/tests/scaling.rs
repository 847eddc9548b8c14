//! Seeded crash tests of scaling: executors join and leave at any point of a batch, the driver runs the slots in
//! between, and drivers stop.

use std::sync::Mutex;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tepui_std_ext::sync::lock;
use tepui_testkit::Wait;
use tokio::task::JoinSet;

use super::deduplication::{AGGREGATE, assert_deduplicated, new_fixture};
use super::{Fixture, MemoryLocator, RECORDS, StopAt, TIMEOUT};
use crate::runtime::driver::{Point, Probe, Stopped};
use crate::runtime::executor::HighestGeneration;
use crate::runtime::executor::main::{ExecutorExit, serve_driver};
use crate::storage::Disk;
use crate::testing::seeds;

const MAX_STOPS: u32 = 3;

/// What a seed has done so far.
struct History {
    rng: SmallRng,
    executors: JoinSet<ExecutorExit>,
    joins: u32,
    stops: u32,
}

enum Event {
    Join,
    LeaveAll,
    StopDriver,
}

impl History {
    fn draw(&mut self) -> Option<Event> {
        match self.rng.random_range(0..24) {
            0..=2 => Some(Event::Join),
            3..=5 => Some(Event::LeaveAll),
            6 if self.stops < MAX_STOPS => Some(Event::StopDriver),
            _ => None,
        }
    }
}

struct ScalingProbe<'a> {
    fixture: &'a Fixture,
    history: &'a Mutex<History>,
}

impl ScalingProbe<'_> {
    /// Starts an executor, and waits until the driver has greeted it.
    async fn join(&self) {
        let sandbox = {
            let mut history = lock(self.history);
            history.joins += 1;
            let name = format!("net-x1-e{}", history.joins);
            let sandbox = self.fixture.dir.path().join(&name);
            std::fs::create_dir_all(&sandbox).unwrap();

            let job = self.fixture.job.clone();
            let locator = MemoryLocator(self.fixture.register.clone());
            let mut highest = HighestGeneration::load(&sandbox).unwrap();
            history.executors.spawn(async move {
                serve_driver(&job, &name, &locator, &mut highest, Disk::VOLATILE, TIMEOUT).await
            });
            sandbox
        };

        let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(2));
        while !HighestGeneration::load(&sandbox).is_ok_and(|highest| highest.get() > 0) {
            wait.retry(|| "the executor has not connected".to_owned()).await.unwrap();
        }
    }
}

impl Probe for ScalingProbe<'_> {
    async fn reach(&self, point: Point, _: u64) -> Result<(), Stopped> {
        // No executor would join after the last commit.
        let is_running = matches!(point, Point::Planned | Point::MidSlots | Point::BeforeCommit);
        let event = lock(self.history).draw();

        match event {
            Some(Event::Join) if is_running => self.join().await,
            Some(Event::LeaveAll) => lock(self.history).executors.abort_all(),
            Some(Event::StopDriver) => {
                lock(self.history).stops += 1;
                return Err(Stopped(point));
            }
            Some(Event::Join) | None => {}
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_driver_without_executors_runs_its_slots() {
    let fixture = Fixture { has_driver_worker: true, ..Fixture::new() };
    fixture.run_driver(StopAt(None)).await.0.unwrap();
    fixture.assert_counted_once();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scaling_changes_no_result_despite_driver_faults() {
    for seed in seeds(6) {
        println!("TEPUI_STREAM_SEED={seed}");
        let fixture = match seed % 3 {
            0 => Fixture::new(),
            1 => new_fixture(""),
            _ => new_fixture(AGGREGATE),
        };
        let fixture = Fixture { has_driver_worker: true, ..fixture };
        let history = Mutex::new(History {
            rng: SmallRng::seed_from_u64(seed),
            executors: JoinSet::new(),
            joins: 0,
            stops: 0,
        });

        let register = loop {
            let stops = lock(&history).stops;
            match fixture.run_driver(ScalingProbe { fixture: &fixture, history: &history }).await {
                (Ok(()), register) => break register,
                (Err(error), _) => assert!(lock(&history).stops > stops, "{error}"),
            }
        };

        assert_eq!(register.totals.records, RECORDS as u64);
        if fixture.job.deduplicate.is_some() {
            assert_deduplicated(&fixture, &register);
        } else {
            fixture.assert_counted_once();
        }
    }
}
