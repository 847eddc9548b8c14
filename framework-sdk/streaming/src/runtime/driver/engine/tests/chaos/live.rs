//! Endless jobs without a backlog, which plan each batch just before it runs.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use krafka::Record;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tepui_testkit::Wait;
use tokio::time::{Instant, sleep};

use crate::language::job::Job;
use crate::runtime::driver::engine::tests::engine::{Fixture, FnProbe, records, write};
use crate::runtime::driver::{EngineError, NoProbe, Point, Probe, Stopped};
use crate::storage::Disk;
use crate::storage::register::{Register, RegisterStore};
use crate::testing::{Broker, seeds};
use crate::tools::local::{MemoryRegister, run_generation};

const POINTS: [Point; 5] =
    [Point::Planned, Point::MidSlots, Point::BeforeCommit, Point::Committed, Point::Published];

fn append(path: &Path, numbers: std::ops::Range<i64>) {
    let mut file = OpenOptions::new().append(true).open(path).unwrap();
    file.write_all(records(numbers, |n| n * 30).as_bytes()).unwrap();
}

/// Returns the register and the number of its writes.
async fn read(register: &MemoryRegister) -> (Register, u64) {
    let stored = register.writer(0).get().await.unwrap().unwrap();
    (serde_json::from_slice(&stored.value).unwrap(), stored.version)
}

#[tokio::test(start_paused = true)]
async fn growing_files_count_once_when_drivers_are_killed_or_fenced() {
    for seed in seeds(6) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let fixture = Fixture::new();
        write(&fixture.input("a.csv"), "");
        let written = Arc::new(AtomicI64::new(0));

        for _ in 0..8 {
            let fault_at = POINTS[rng.random_range(0..POINTS.len())];
            let is_killed = rng.random_bool(0.5);
            let mut left = rng.random_range(1..5);
            let step = rng.random_range(1..8);

            let path = fixture.input("a.csv");
            let written = Arc::clone(&written);
            let register = fixture.register.clone();
            let probe = FnProbe::new(move |point, _| {
                if matches!(point, Point::Recovered | Point::Published) {
                    let first = written.fetch_add(step, Ordering::Relaxed);
                    append(&path, first..first + step);
                }
                left -= i32::from(point == fault_at);
                if left == 0 && !is_killed {
                    register.next_generation();
                }
                left == 0 && is_killed
            });

            let changes = [("source.finite", false.into()), ("source.event_time.on_late", "drop".into())];
            let error = fixture.run(&changes, probe).await.unwrap_err();
            let is_expected =
                matches!(error, EngineError::Fenced { .. }) || error.to_string().contains("stopped at");
            assert!(is_expected, "seed {seed}: {error}");

            let (stored, _) = read(&fixture.register).await;
            let out = fixture.input("../out");
            let is_visible = stored.committed.outputs.iter().all(|file| out.join(&file.published).exists());
            assert!(is_visible || !stored.published, "seed {seed}: a savepoint would lose output");
        }

        fixture.run_to_end(&[]).await.unwrap();
        let count = written.load(Ordering::Relaxed);
        let found = fixture.sums().into_values().fold((0, 0), |all, sums| (all.0 + sums.0, all.1 + sums.1));
        assert_eq!(found, (count, (0..count).sum()), "seed {seed}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_record_waits_only_for_the_next_start_and_its_batch_takes_two_writes() {
    let fixture = Fixture::new();
    let path = fixture.input("a.csv");
    write(&path, &records(0..1, |_| 0));

    let zero = Instant::now();
    let (commits, mut committed) = tokio::sync::mpsc::unbounded_channel();
    let probe =
        FnProbe::new(move |point, _| point == Point::Published && commits.send(zero.elapsed()).is_err());
    let feeding = async {
        let mut seen = Vec::new();
        for (n, pause_ms) in [(1, 500), (2, 500), (3, 6500), (4, 0)] {
            let seconds = committed.recv().await.unwrap().as_secs();
            seen.push((seconds, read(&fixture.register).await.1));
            sleep(Duration::from_millis(pause_ms)).await;
            append(&path, n..n + 1);
        }
        seen
    };

    let changes = [
        ("source.finite", false.into()),
        ("batch.interval_ms", 4000.into()),
        ("source.event_time.max_idle", "0s".into()),
    ];
    let seen = tokio::select! {
        result = Box::pin(fixture.run(&changes, probe)) => panic!("{result:?}"),
        seen = feeding => seen,
    };
    // The first write is the claim, and the empty scan at 12 s records the publication.
    assert_eq!(seen, [(0, 3), (4, 5), (8, 7), (16, 10)]);
}

#[tokio::test(start_paused = true)]
async fn frequent_batches_after_the_first_take_one_write_unless_they_may_have_dead_letters() {
    for (key, policy, writes) in [
        ("source.on_bad_record", "skip", 5),
        ("source.on_bad_record", "dead_letter", 7),
        ("source.event_time.on_late", "dead_letter", 7),
    ] {
        let fixture = Fixture::new();
        let path = fixture.input("a.csv");
        write(&path, &records(0..1, |_| 0));

        let probe = FnProbe::new(move |point, batch| {
            if point == Point::Published {
                append(&path, batch.cast_signed()..batch.cast_signed() + 1);
            }
            (point, batch) == (Point::Published, 3)
        });
        let changes = [
            ("source.finite", false.into()),
            ("source.event_time.on_late", "drop".into()),
            (key, policy.into()),
        ];
        fixture.run(&changes, probe).await.unwrap_err();

        // The first write is the claim.
        let (stored, version) = read(&fixture.register).await;
        assert_eq!((stored.totals.records, version), (3, writes), "{key} = {policy}");
        assert_eq!(stored.stats.iter().map(|stats| stats.records).sum::<u64>(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_of_one_write_stores_its_plan_with_its_error() {
    let fixture = Fixture::new();
    let path = fixture.input("a.csv");
    write(&path, &records(0..1, |_| 0));

    let probe = FnProbe::new(move |point, _| {
        if point == Point::Published {
            OpenOptions::new().append(true).open(&path).unwrap().write_all(b"x,k0,5\n").unwrap();
        }
        false
    });
    let error = fixture.run(&[("source.finite", false.into())], probe).await.unwrap_err();
    assert!(error.to_string().contains("`x` is not a valid int"), "{error}");

    let (stored, _) = read(&fixture.register).await;
    assert_eq!((stored.plan.map(|plan| plan.batch), stored.published), (Some(2), true));
}

#[tokio::test(start_paused = true)]
async fn a_batch_with_slow_slots_stores_its_plan_after_all() {
    #[derive(Clone)]
    struct SlowSlots(FnProbe);

    impl Probe for SlowSlots {
        async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
            if (point, batch) == (Point::MidSlots, 2) {
                sleep(Duration::from_secs(2)).await;
            }
            self.0.reach(point, batch).await
        }
    }

    // The first three writes are the claim, and the plan and the commit of batch 1.
    for (stop, expected) in [
        (Point::Planned, (1, None, false, 3)),
        (Point::MidSlots, (1, Some(2), true, 4)),
        (Point::Committed, (2, None, false, 5)),
    ] {
        let fixture = Fixture::new();
        let path = fixture.input("a.csv");
        write(&path, &records(0..1, |_| 0));

        let probe = FnProbe::new(move |point, batch| {
            if point == Point::Published {
                append(&path, 1..2);
            }
            (point, batch) == (stop, 2)
        });
        let changes = [("source.finite", false.into()), ("source.event_time.on_late", "drop".into())];
        fixture.run(&changes, SlowSlots(probe)).await.unwrap_err();

        let (stored, version) = read(&fixture.register).await;
        let planned = stored.plan.map(|plan| plan.batch);
        assert_eq!((stored.committed.batch, planned, stored.published, version), expected, "{stop:?}");
        assert_eq!(fixture.run_to_end(&[]).await.unwrap().totals.records, 2, "{stop:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_small_and_frequent_batch_is_one_slot() {
    for (interval_ms, count, slots) in [(50, 100, 1), (50, 101, 3), (51, 100, 3)] {
        let fixture = Fixture::new();
        write(&fixture.input("a.csv"), &records(0..count, |_| 0));

        let changes = [
            ("source.finite", false.into()),
            ("batch.interval_ms", interval_ms.into()),
            ("batch.max_records", 1000.into()),
        ];
        fixture.run(&changes, FnProbe::new(|point, _| point == Point::Planned)).await.unwrap_err();
        let (stored, _) = read(&fixture.register).await;
        assert_eq!(stored.plan.unwrap().slots.len(), slots, "{count} records every {interval_ms} ms");
    }
}

#[tokio::test]
async fn messages_that_start_their_own_batches_are_copied_once_when_drivers_are_killed() {
    for seed in seeds(2) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let broker = Broker::fake().await;
        broker.create_topic("in", 2).await;
        broker.create_topic("out", 1).await;
        let producer = broker.connect().await.producer().build().await.unwrap();

        let load_job = |finite: bool| {
            let text = format!(
                "name = 'live'\ncheckpoint.path = '{}'\n\
                 sink = {{ kind = 'kafka', brokers = '{servers}', topic = 'out' }}\n\
                 [source]\nkind = 'kafka'\nbrokers = '{servers}'\ntopic = 'in'\nfinite = {finite}\n\
                 columns = [{{ name = 'n', type = 'int' }}]",
                dir.path().display(),
                servers = broker.servers(),
            );
            Job::from_toml_str(&text).unwrap()
        };
        let job = load_job(false);
        assert!(job.starts_on_arrival());

        let register = MemoryRegister::default();
        let mut sent = 0;
        for _ in 0..4 {
            let kill_at = POINTS[rng.random_range(0..POINTS.len())];
            let mut left = rng.random_range(1..5);
            let probe = FnProbe::new(move |point, _| {
                left -= i32::from(point == kill_at);
                left == 0
            });

            // Each message is sent once the one before it is committed.
            let feeding = async {
                loop {
                    sent += 1;
                    let record = Record::new("in", format!("{{\"n\":{sent}}}")).partition(sent % 2);
                    let _ = producer.send(record).await.unwrap();

                    let count = broker.committed(&["in".to_owned()]).await.len() as u64;
                    let wait = Wait::up_to(Duration::from_secs(60)).every(Duration::from_millis(2));
                    while register.writer(0).get().await.unwrap().is_none()
                        || read(&register).await.0.totals.records < count
                    {
                        wait.retry(|| format!("seed {seed}: no batch has started")).await.unwrap();
                    }
                }
            };
            let driver = run_generation(&job, &register, register.next_generation(), probe, Disk::VOLATILE);
            let error = tokio::select! {
                result = Box::pin(driver) => result.unwrap_err(),
                () = Box::pin(feeding) => unreachable!("it feeds forever"),
            };
            assert!(error.to_string().contains("stopped at"), "seed {seed}: {error}");
        }

        producer.close().await.unwrap();
        let finite = load_job(true);
        let last = run_generation(&finite, &register, register.next_generation(), NoProbe, Disk::VOLATILE);
        let last = Box::pin(last).await.unwrap();

        let list = async |topic: &str| {
            let rows = broker.committed(&[topic.to_owned()]).await;
            let mut numbers: Vec<_> = rows.iter().map(|row| row["n"].as_i64().unwrap()).collect();
            numbers.sort_unstable();
            numbers
        };
        assert_eq!(list("out").await, list("in").await, "seed {seed}");
        assert_eq!(last.stats.iter().map(|stats| stats.records).sum::<u64>(), last.totals.records);
    }
}
