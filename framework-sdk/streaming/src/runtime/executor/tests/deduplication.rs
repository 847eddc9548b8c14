//! Tests of the two phases of deduplicating slots, with faults of drivers and executors between them.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use bytes::Bytes;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tepui_testkit::Wait;
use tokio::net::TcpStream;

use super::{Fixture, MemoryLocator, RECORDS, StopAt, TIMEOUT, hello};
use crate::language::job::Job;
use crate::operators::Duplicates;
use crate::runtime::batch::slot::SlotRunner;
use crate::runtime::batch::{AttemptOutcome, HoldBudget, SlotTask};
use crate::runtime::driver::Point;
use crate::runtime::executor::locate::{DriverLocation, DriverLocator};
use crate::runtime::wire::{FromExecutor, Payload, ToExecutor, auth, read_frame, write_frame};
use crate::storage::Disk;
use crate::storage::job_key::JobKey;
use crate::storage::register::Register;
use crate::testing::seeds;
use crate::tools::local::published_files;

/// The key of a record is the square of its number modulo 311, so only this many first records have new keys.
const KEPT: i64 = 156;
pub(super) const AGGREGATE: &str = "aggregate.values = [{ function = 'count', as = 'n' }, \
    { function = 'sum', column = 'seq', as = 'sum' }, { function = 'last', column = 'seq', as = 'last' }]";

/// What a scripted executor does with a task.
#[derive(Clone, Copy, PartialEq)]
enum Behavior {
    Normal,
    /// Returns a row file, as an older version does.
    Released,
    LostAfterKeys,
    LostAfterDecision,
    /// The same, and no other attempt has its keys.
    LostWithOtherKeys,
}

pub(super) fn new_fixture(rest: &str) -> Fixture {
    let fixture = Fixture::new();
    let text = format!(
        "name = 'net'\nslots = 4\ncheckpoint.path = 'state'\nsink = {{ kind = 'files', path = 'out' }}\n\
         source = {{ kind = 'files', path = 'in', finite = true, columns = [{{ name = 'seq', type = 'int' }}] }}\n\
         operators = [{{ map = 'seq * seq % 311', as = 'id' }}]\ndeduplicate.keys = ['id']\n\
         batch = {{ interval_ms = 10, max_records = 120 }}\nbackpressure.enabled = false\n{rest}"
    );
    let job = Job::from_toml_str(&text).unwrap().with_base(fixture.dir.path()).unwrap();
    Fixture { job, ..fixture }
}

pub(super) fn assert_deduplicated(fixture: &Fixture, register: &Register) {
    let mut rows = Vec::new();
    for file in published_files(&fixture.job.sink.path).unwrap() {
        rows.extend(fs::read_to_string(file).unwrap().lines().skip(1).map(str::to_owned));
    }

    let expected: Vec<String> = match fixture.job.aggregate {
        Some(_) => vec![format!("{KEPT},{},{}", (0..KEPT).sum::<i64>(), KEPT - 1)],
        None => (0..KEPT).map(|seq| format!("{seq},{}", seq * seq % 311)).collect(),
    };
    assert_eq!(rows, expected);
    assert_eq!(
        (register.totals.records, register.totals.filtered),
        (RECORDS as u64, (RECORDS - KEPT) as u64)
    );
}

/// Serves every driver of the job, and connects again after each loss.
async fn run_scripted_executor(fixture: &Fixture, mut script: impl FnMut(&SlotTask) -> Behavior) {
    let locator = MemoryLocator(fixture.register.clone());
    let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(2));
    loop {
        if let Ok(DriverLocation::Driver { address, .. }) = locator.locate().await
            && let Some(stream) = connect(&fixture.job, &address).await
        {
            serve(&fixture.job, stream, &mut script).await;
        }
        wait.retry(|| "the job has not finished".to_owned()).await.unwrap();
    }
}

async fn connect(job: &Job, address: &str) -> Option<TcpStream> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream.set_nodelay(true).ok()?;
    write_frame(&mut stream, &hello(job, 0, "mine")).await.ok()?;
    let ToExecutor::Welcome { nonce, .. } = read_frame(&mut stream).await.ok()? else { return None };

    let key = JobKey::load(&job.checkpoint.location()).unwrap();
    let mac = key.mac(&auth::executor_mac_input(&job.name, "x", &nonce, "mine"));
    write_frame(&mut stream, &FromExecutor::Proof { mac }).await.ok()?;
    Some(stream)
}

/// Returns when the connection is lost.
async fn serve(
    job: &Job,
    mut stream: TcpStream,
    script: &mut impl FnMut(&SlotTask) -> Behavior,
) -> Option<()> {
    let mut runner = SlotRunner::new(job, Disk::VOLATILE);
    let budget = HoldBudget::new(job);
    let mut held = BTreeMap::new();

    loop {
        let response = match read_frame(&mut stream).await.ok()? {
            ToExecutor::Run { mut task } => {
                let behavior = script(&task);
                task.sends_keys = behavior != Behavior::Released;
                match runner.attempt(&task, &budget).unwrap() {
                    AttemptOutcome::Done(done) => FromExecutor::Done { done: *done },
                    AttemptOutcome::Held { slot, keys } => {
                        let keys = if behavior == Behavior::LostWithOtherKeys { Bytes::new() } else { keys };
                        held.insert(task.attempt.clone(), (slot, behavior));
                        FromExecutor::Keys { attempt: task.attempt, keys: Payload::new(keys) }
                    }
                }
            }
            ToExecutor::Duplicates { attempt, duplicates } => {
                let duplicates = Duplicates(duplicates.read(&mut stream, || {}).await.ok()?);
                let (slot, Behavior::Normal) = held.remove(&attempt).unwrap() else { return None };
                FromExecutor::Done { done: runner.finish(*slot, &duplicates).unwrap() }
            }
            _ => FromExecutor::Pong { advancing: Vec::new() },
        };

        write_frame(&mut stream, &response).await.ok()?;
        if let FromExecutor::Keys { attempt, keys } = &response {
            keys.write(&mut stream).await.ok()?;
            if held[attempt].1 == Behavior::LostAfterKeys {
                return None;
            }
        }
    }
}

async fn with_scripted_executor(
    fixture: &Fixture,
    script: impl FnMut(&SlotTask) -> Behavior,
    drivers: impl Future<Output = ()>,
) {
    tokio::select! {
        () = Box::pin(run_scripted_executor(fixture, script)) => unreachable!("it runs until it is dropped"),
        () = drivers => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn executors_drop_the_rows_that_they_held_for_a_lost_driver() {
    let mut fixture = new_fixture("");
    fixture.start_executor("e1");
    fixture.start_executor("e2");

    // The first event of a batch is the arrival of keys.
    let (result, _) = fixture.run_driver(StopAt(Some((Point::MidSlots, 2)))).await;
    assert!(result.unwrap_err().to_string().contains("stopped at MidSlots"));
    let (result, register) = fixture.run_driver(StopAt(None)).await;
    result.unwrap();
    assert_deduplicated(&fixture, &register);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_and_released_executors_change_no_result() {
    use Behavior::{LostAfterDecision, LostAfterKeys, Normal, Released};
    const BEHAVIORS: [Behavior; 7] =
        [Normal, Normal, Normal, Released, Released, LostAfterKeys, LostAfterDecision];

    for seed in seeds(8) {
        println!("TEPUI_STREAM_SEED={seed}");
        let mut rng = SmallRng::seed_from_u64(seed);
        let fixture = new_fixture(if seed.is_multiple_of(2) { "" } else { AGGREGATE });
        let stop = [Point::MidSlots, Point::BeforeCommit, Point::Committed][rng.random_range(0..3)];
        let stop = StopAt(Some((stop, rng.random_range(1..4))));

        let script = |_: &SlotTask| BEHAVIORS[rng.random_range(0..BEHAVIORS.len())];
        let drivers = Box::pin(async {
            assert!(fixture.run_driver(stop).await.0.unwrap_err().to_string().contains("stopped at"));
            let (result, register) = fixture.run_driver(StopAt(None)).await;
            result.unwrap();
            assert_deduplicated(&fixture, &register);
        });
        with_scripted_executor(&fixture, script, drivers).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_batch_starts_over_if_the_rows_of_a_decision_are_lost() {
    for next in [Behavior::Normal, Behavior::Released] {
        let fixture = new_fixture("");
        let mut fault = Some(Behavior::LostWithOtherKeys);
        let script = |task: &SlotTask| match (task.batch, task.slot) {
            (2, 0) => fault.take().unwrap_or(next),
            _ => Behavior::Normal,
        };

        let drivers = Box::pin(async {
            let error = fixture.run_driver(StopAt(None)).await.0.unwrap_err();
            assert!(error.to_string().starts_with("slot 0 of batch 2 had other keys"), "{error}");
            assert!(!error.is_final());

            let (result, register) = fixture.run_driver(StopAt(None)).await;
            result.unwrap();
            assert_deduplicated(&fixture, &register);
        });
        with_scripted_executor(&fixture, script, drivers).await;
    }
}
