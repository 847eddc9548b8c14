//! In-process tests of drivers and executors over real connections: executors outlive their driver, the slots of lost
//! executors are reassigned, and unauthenticated peers are rejected.

mod deduplication;
mod scaling;
mod slow_functions;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use tepui_testkit::Wait;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::timeout;

use super::HighestGeneration;
use super::locate::{DriverLocation, DriverLocator, LocateError};
use super::main::{ExecutorExit, serve_driver};
use super::session::{SessionEnd, Worker};
use crate::language::job::Job;
use crate::runtime::driver::pool::{self, Admission, ConnectedExecutors, Listener, PoolSlots};
use crate::runtime::driver::{Engine, EngineError, EngineSetup, Point, Probe, Stopped};
use crate::runtime::environment::DriverOptions;
use crate::runtime::wire::{FromExecutor, ToExecutor, read_frame, write_frame};
use crate::storage::Disk;
use crate::storage::job_key::JobKey;
use crate::storage::probe::ProbeRef;
use crate::storage::register::{DriverAddress, Register, RegisterStore};
use crate::storage::shared_dirs::{self, SharedDir};
use crate::tools::local::{MemoryRegister, published_files};

const RECORDS: i64 = 600;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Stops a driver when it reaches a point of a batch.
#[derive(Clone, Copy)]
struct StopAt(Option<(Point, u64)>);

impl Probe for StopAt {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        match self.0 {
            Some((at, from)) if at == point && batch >= from => Err(Stopped(point)),
            _ => Ok(()),
        }
    }
}

/// Pauses a driver of this generation until the executor with this sandbox has connected. Otherwise another executor
/// might do all the work first.
#[derive(Clone, Copy)]
struct AwaitExecutor<'a>(u64, &'a Path);

impl Probe for AwaitExecutor<'_> {
    async fn reach(&self, _: Point, _: u64) -> Result<(), Stopped> {
        let wait = Wait::up_to(TIMEOUT);
        while !HighestGeneration::load(self.1).is_ok_and(|highest| highest.get() >= self.0) {
            wait.retry(|| "the executor has not connected".to_owned()).await.unwrap();
        }
        Ok(())
    }
}

/// Finds the driver in the register, as executors do, but without masters.
struct MemoryLocator(MemoryRegister);

impl DriverLocator for MemoryLocator {
    async fn locate(&self) -> Result<DriverLocation, LocateError> {
        let found = self.0.writer(0).get().await.unwrap();
        let Some(found) = found else { return Ok(DriverLocation::Unknown) };
        let register: Register = serde_json::from_slice(&found.value).map_err(LocateError::Parse)?;
        Ok(match register.driver {
            _ if register.finished => DriverLocation::Finished,
            Some(DriverAddress { address, generation, mark }) => {
                DriverLocation::Driver { address, generation, mark }
            }
            None => DriverLocation::Unknown,
        })
    }
}

struct Fixture {
    dir: TempDir,
    job: Job,
    register: MemoryRegister,
    executors: JoinSet<ExecutorExit>,
    /// The driver runs slots while it has no executor.
    has_driver_worker: bool,
}

impl Fixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().display();
        std::fs::create_dir_all(dir.path().join("in")).unwrap();
        let lines: String = (0..RECORDS).map(|n| format!("{n},k{},{}\n", n % 7, n * 10)).collect();
        std::fs::write(dir.path().join("in/a.csv"), format!("seq,key,time\n{lines}")).unwrap();
        let text = format!(
            "name = 'net'\nslots = 4\n[source]\nkind = 'files'\npath = '{root}/in'\nfinite = true\n\
             columns = [{{ name = 'seq', type = 'int' }}, {{ name = 'key' }}, {{ name = 'time', type = 'int' }}]\n\
             event_time = {{ column = 'time', format = 'unix_ms' }}\n\
             [window]\nsize = '1s'\n[aggregate]\nkeys = ['key']\n\
             values = [{{ function = 'count', as = 'n' }}, {{ function = 'sum', column = 'seq', as = 'sum' }}]\n\
             [sink]\nkind = 'files'\npath = '{root}/out'\n[checkpoint]\npath = '{root}/state'\n\
             [batch]\ninterval_ms = 20\nmax_records = 40\n[backpressure]\nenabled = false\n"
        );
        let job = Job::from_toml_str(&text).unwrap();
        Self {
            dir,
            job,
            register: MemoryRegister::default(),
            executors: JoinSet::new(),
            has_driver_worker: false,
        }
    }

    fn start_executor(&mut self, name: &str) -> AbortHandle {
        let (job, locator, name) = (self.job.clone(), MemoryLocator(self.register.clone()), name.to_owned());
        let sandbox = self.dir.path().join(&name);
        std::fs::create_dir_all(&sandbox).unwrap();
        self.executors.spawn(async move {
            let mut highest = HighestGeneration::load(&sandbox).unwrap();
            serve_driver(&job, &name, &locator, &mut highest, Disk::VOLATILE, TIMEOUT).await
        })
    }

    /// Runs one driver generation until it ends.
    async fn run_driver(&self, stop: impl Probe) -> (Result<(), EngineError>, Register) {
        let stop = ProbeRef(&stop);
        let generation = self.register.next_generation();
        let key = JobKey::load_or_create(&self.job.checkpoint.location()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (events, inbox) = pool::event_channel();
        let admission = Admission::new(&self.job, generation, key);
        let connected = ConnectedExecutors::default();
        if self.has_driver_worker {
            connected.allow_driver_worker();
        }
        let worker =
            pool::run_driver_worker(&self.job, generation, Disk::VOLATILE, connected.clone(), events.clone());
        let listener = Listener::new(listener, admission, connected.clone(), events);
        let mut engine = Engine::new(EngineSetup {
            job: self.job.clone(),
            store: self.register.writer(generation),
            slots: PoolSlots::new(inbox, Duration::from_secs(5), self.job.supervision, stop, connected),
            probe: stop,
            disk: Disk::VOLATILE,
            generation,
            address: Some(address),
            options: DriverOptions::default(),
        });
        Box::pin(engine.claim()).await.unwrap();
        let result = tokio::select! {
            result = timeout(TIMEOUT, Box::pin(engine.run())) => result.expect("the driver is stuck"),
            () = listener.run() => unreachable!("it runs until it is dropped"),
            never = Box::pin(worker) => match never {},
        };
        (result, engine.register().clone())
    }

    fn assert_counted_once(&self) {
        let mut sums: BTreeMap<String, (i64, i64)> = BTreeMap::new();
        let mut rows = 0;
        for file in published_files(&self.job.sink.path).unwrap() {
            for record in csv::Reader::from_path(file).unwrap().records() {
                let record = record.unwrap();
                let sum = sums.entry(record[2].to_owned()).or_default();
                *sum = (sum.0 + record[3].parse::<i64>().unwrap(), sum.1 + record[4].parse::<i64>().unwrap());
                rows += 1;
            }
        }
        assert_eq!(rows, 7 * 6, "seven keys in six windows");
        assert_eq!(sums.values().map(|sum| sum.0).sum::<i64>(), RECORDS);
        assert_eq!(sums.values().map(|sum| sum.1).sum::<i64>(), RECORDS * (RECORDS - 1) / 2);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn executors_outlive_their_drivers() {
    let mut fixture = Fixture::new();
    fixture.start_executor("e1");
    fixture.start_executor("e2");
    for (point, batch) in [(Point::MidSlots, 3), (Point::BeforeCommit, 5), (Point::Committed, 9)] {
        let (result, _) = fixture.run_driver(StopAt(Some((point, batch)))).await;
        assert!(result.is_err(), "the driver should have stopped at {point:?}");
    }
    let (result, register) =
        Box::pin(fixture.run_driver(AwaitExecutor(4, &fixture.dir.path().join("e1")))).await;
    result.unwrap();
    assert_eq!(register.totals.records, RECORDS as u64);
    fixture.assert_counted_once();
    while let Some(result) = timeout(TIMEOUT, fixture.executors.join_next()).await.expect("executors exit") {
        assert_eq!(result.unwrap(), ExecutorExit::Dismissed, "the same executors served all four drivers");
    }
    let highest = HighestGeneration::load(&fixture.dir.path().join("e1")).unwrap();
    assert_eq!(highest.get(), 4);
}

async fn wait_for_output(sink: &Path) {
    let wait = Wait::up_to(TIMEOUT).every(Duration::from_millis(5));
    while published_files(sink).map_or(0, |files| files.len()) == 0 {
        wait.retry(|| "nothing is published".to_owned()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_executors_slots_are_run_by_the_others() {
    let mut fixture = Fixture::new();
    let first = fixture.start_executor("e1");
    let sink = fixture.job.sink.path.clone();
    let replace = async {
        wait_for_output(&sink).await;
        first.abort();
    };
    let locator = MemoryLocator(fixture.register.clone());
    let (job, sandbox) = (fixture.job.clone(), tempfile::tempdir().unwrap());
    let second = async {
        replace.await;
        let mut highest = HighestGeneration::load(sandbox.path()).unwrap();
        serve_driver(&job, "e2", &locator, &mut highest, Disk::VOLATILE, TIMEOUT).await
    };
    let ((result, _), second_exit) = tokio::join!(fixture.run_driver(StopAt(None)), second);
    result.unwrap();
    assert_eq!(second_exit, ExecutorExit::Dismissed);
    fixture.assert_counted_once();
}

/// Locates the driver through a relay.
struct RelayLocator(MemoryLocator, String);

impl DriverLocator for RelayLocator {
    async fn locate(&self) -> Result<DriverLocation, LocateError> {
        Ok(match self.0.locate().await? {
            DriverLocation::Driver { generation, mark, .. } => {
                DriverLocation::Driver { address: self.1.clone(), generation, mark }
            }
            other => other,
        })
    }
}

/// Relays traffic between executors and the driver until `blackholed` is set. Connections then stay open, as behind a
/// firewall that drops packets.
async fn relay(listener: TcpListener, locator: MemoryLocator, blackholed: Arc<AtomicBool>) {
    async fn forward(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, blackholed: Arc<AtomicBool>) {
        let mut buffer = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            if blackholed.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            if to.write_all(&buffer[..length]).await.is_err() {
                return;
            }
        }
    }
    let mut pipes = JoinSet::new();
    loop {
        let (executor, _) = listener.accept().await.unwrap();
        let Ok(DriverLocation::Driver { address, .. }) = locator.locate().await else { continue };
        let Ok(driver) = TcpStream::connect(address).await else { continue };
        let ((from_executor, to_executor), (from_driver, to_driver)) =
            (executor.into_split(), driver.into_split());
        pipes.spawn(forward(from_executor, to_driver, blackholed.clone()));
        pipes.spawn(forward(from_driver, to_executor, blackholed.clone()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_of_an_executor_that_is_cut_off_from_its_driver_run_elsewhere() {
    let mut fixture = Fixture::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let blackholed = Arc::new(AtomicBool::new(false));
    let relay = relay(listener, MemoryLocator(fixture.register.clone()), blackholed.clone());
    let relayed = RelayLocator(MemoryLocator(fixture.register.clone()), address);
    let (job, first, second) =
        (fixture.job.clone(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    fixture.executors.spawn(async move {
        let mut highest = HighestGeneration::load(first.path()).unwrap();
        serve_driver(&job, "e1", &relayed, &mut highest, Disk::VOLATILE, TIMEOUT).await
    });
    let locator = MemoryLocator(fixture.register.clone());
    let other = async {
        wait_for_output(&fixture.job.sink.path).await;
        blackholed.store(true, Ordering::Relaxed);
        let mut highest = HighestGeneration::load(second.path()).unwrap();
        serve_driver(&fixture.job, "e2", &locator, &mut highest, Disk::VOLATILE, TIMEOUT).await
    };
    let both = async { tokio::join!(fixture.run_driver(StopAt(None)), other) };
    let ((result, _), other_exit) = tokio::select! {
        ended = both => ended,
        () = relay => unreachable!("it runs until it is dropped"),
    };
    result.unwrap();
    assert_eq!(other_exit, ExecutorExit::Dismissed);
    fixture.assert_counted_once();
    let result = timeout(TIMEOUT, fixture.executors.join_next()).await.expect("the executor exits");
    assert_eq!(
        result.unwrap().unwrap(),
        ExecutorExit::Dismissed,
        "it learns from the register that the job has finished"
    );
}

fn hello(job: &Job, highest_generation: u64, nonce: &str) -> FromExecutor {
    FromExecutor::Hello {
        job: job.name.clone(),
        job_hash: job.text_hash(),
        work_hash: Some(job.work_hash()),
        reads_formats: true,
        max_rules: 4,
        release: None,
        executor: "x".into(),
        capacity: 1,
        highest_generation,
        nonce: nonce.into(),
    }
}

/// Runs a handshake with a listener of generation 5. Returns its message after the proof, or `None` if it disconnects.
async fn try_handshake(
    job: &Job,
    greeting: FromExecutor,
    proof: impl Fn(&str) -> String,
) -> Option<ToExecutor> {
    let key = JobKey::load_or_create(&job.checkpoint.location()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (events, _inbox) = pool::event_channel();
    let listener =
        Listener::new(listener, Admission::new(job, 5, key), ConnectedExecutors::default(), events);
    let client = async {
        let mut stream = TcpStream::connect(address).await.unwrap();
        write_frame(&mut stream, &greeting).await.unwrap();
        let Ok(ToExecutor::Welcome { generation: 5, nonce, .. }) = read_frame(&mut stream).await else {
            return None;
        };
        write_frame(&mut stream, &FromExecutor::Proof { mac: proof(&nonce) }).await.unwrap();
        read_frame(&mut stream).await.ok()
    };
    tokio::select! {
        response = timeout(TIMEOUT, client) => response.expect("the listener is stuck"),
        () = listener.run() => unreachable!("it runs until it is dropped"),
    }
}

#[tokio::test]
async fn unauthenticated_and_newer_executors_are_rejected() {
    let fixture = Fixture::new();
    let job = &fixture.job;
    let key = JobKey::load_or_create(&job.checkpoint.location()).unwrap();
    let valid_proof =
        |nonce: &str| key.mac(&crate::runtime::wire::auth::executor_mac_input("net", "x", nonce, "mine"));
    let wrong_proof = |_: &str| "guess".to_owned();
    let replayed = |_: &str| valid_proof("an older nonce");

    assert_eq!(try_handshake(job, hello(job, 5, "mine"), valid_proof).await, Some(ToExecutor::Ping));
    assert_eq!(try_handshake(job, hello(job, 0, "mine"), wrong_proof).await, None);
    assert_eq!(try_handshake(job, hello(job, 0, "mine"), replayed).await, None);
    assert_eq!(try_handshake(job, FromExecutor::Pong { advancing: Vec::new() }, valid_proof).await, None);
    let newer = try_handshake(job, hello(job, 6, "mine"), valid_proof).await;
    assert!(
        matches!(newer, Some(ToExecutor::Stop { exit: false, .. })),
        "the driver is the stale side: {newer:?}"
    );
    let mut released = serde_json::to_value(hello(job, 0, "mine")).unwrap();
    released.as_object_mut().unwrap().remove("max_rules").unwrap();
    let released = try_handshake(job, serde_json::from_value(released).unwrap(), valid_proof).await;
    assert!(
        matches!(released, Some(ToExecutor::Stop { exit: true, .. })),
        "it lacks the rules: {released:?}"
    );
    let changed = |work_hash: Option<String>| FromExecutor::Hello {
        job: job.name.clone(),
        job_hash: "other".into(),
        work_hash,
        reads_formats: true,
        max_rules: 4,
        release: None,
        executor: "x".into(),
        capacity: 1,
        highest_generation: 0,
        nonce: "mine".into(),
    };
    for work_hash in [None, Some("other".into())] {
        let other = try_handshake(job, changed(work_hash), valid_proof).await;
        assert!(matches!(other, Some(ToExecutor::Stop { exit: true, .. })), "{other:?}");
    }
    let scaled = try_handshake(job, changed(Some(job.work_hash())), valid_proof).await;
    assert_eq!(scaled, Some(ToExecutor::Ping), "only the executor count differs");
}

#[tokio::test]
async fn a_driver_of_a_lower_generation_is_rejected() {
    let fixture = Fixture::new();
    let sandbox = tempfile::tempdir().unwrap();
    let mut highest = HighestGeneration::load(sandbox.path()).unwrap();
    assert!(highest.raise(7).await);
    let key = JobKey::load_or_create(&fixture.job.checkpoint.location()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let driver = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let Ok(FromExecutor::Hello { highest_generation: 7, nonce, .. }) = read_frame(&mut stream).await
        else {
            panic!("expected Hello")
        };
        let mac = key.mac(&crate::runtime::wire::auth::driver_mac_input("net", "6", &nonce, "mine"));
        let welcome = ToExecutor::Welcome { generation: 6, nonce: "mine".into(), mac };
        write_frame(&mut stream, &welcome).await.unwrap();
        read_frame::<FromExecutor>(&mut stream).await.is_err()
    };
    let worker = Worker::new(&fixture.job, "x", 1, Disk::VOLATILE);
    let serve = worker.serve(&address, &mut highest, || panic!("the handshake must not succeed"));
    let (hung_up, result) = tokio::join!(driver, serve);
    assert!(hung_up);
    assert!(format!("{result:?}").contains("is stale"), "{result:?}");
}

#[tokio::test]
async fn a_secure_driver_admits_only_tls_with_the_job_key_despite_stalled_peers() {
    let (fixture, other) = (Fixture::new(), Fixture::new());
    JobKey::load_or_create(&other.job.checkpoint.location()).unwrap();
    let key = JobKey::load_or_create(&fixture.job.checkpoint.location()).unwrap();
    for (requires_tls, uses_tls, job, expected) in [
        (true, true, &fixture.job, "joined"),
        (false, true, &fixture.job, "joined"),
        (true, false, &fixture.job, "Dismissed(\"the executor does not use TLS"),
        (true, true, &other.job, "Lost(\"TLS handshake"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let _stalled = TcpStream::connect(&address).await.unwrap();
        let (events, mut inbox) = pool::event_channel();
        let mut admission = Admission::new(&fixture.job, 1, key.clone());
        admission.requires_tls = requires_tls;
        let mut worker = Worker::new(job, "x", 1, Disk::VOLATILE);
        worker.uses_tls = uses_tls;
        let mut highest = HighestGeneration::load(fixture.dir.path()).unwrap();
        let listener = Listener::new(listener, admission, ConnectedExecutors::default(), events);
        let outcome = tokio::select! {
            end = worker.serve(&address, &mut highest, || ()) => format!("{end:?}"),
            _ = inbox.recv() => "joined".to_owned(),
            () = listener.run() => unreachable!("it runs until it is dropped"),
        };
        assert!(outcome.starts_with(expected), "{outcome}");
    }
}

/// Locates an unreachable driver that has written this sentinel file.
struct SentinelLocator(String);

impl DriverLocator for SentinelLocator {
    async fn locate(&self) -> Result<DriverLocation, LocateError> {
        Ok(DriverLocation::Driver {
            address: "127.0.0.1:1".into(),
            generation: 1,
            mark: Some(self.0.clone()),
        })
    }
}

#[tokio::test(start_paused = true)]
async fn an_executor_that_does_not_share_the_drivers_directories_exits() {
    let (driver, here) = (Fixture::new(), Fixture::new());
    for fixture in [&driver, &here] {
        std::fs::create_dir_all(fixture.job.checkpoint.state_dir().path).unwrap();
        std::fs::create_dir_all(fixture.job.sink.path.join(".staging")).unwrap();
    }
    let locator = SentinelLocator(shared_dirs::write_sentinels(&driver.job, Disk::VOLATILE, 0, 1).unwrap());
    let mut exits = Vec::new();
    for fixture in [&driver, &here] {
        let mut highest = HighestGeneration::load(fixture.dir.path()).unwrap();
        exits.push(serve_driver(&fixture.job, "x", &locator, &mut highest, Disk::VOLATILE, TIMEOUT).await);
    }
    assert_eq!(exits, [ExecutorExit::Orphaned, ExecutorExit::DirNotShared(SharedDir::Checkpoint)]);
}

/// Names this generation only to a wait for a change, and never to a lookup.
struct WatchingLocator(u64);

impl DriverLocator for WatchingLocator {
    async fn locate(&self) -> Result<DriverLocation, LocateError> {
        Ok(DriverLocation::Unknown)
    }

    async fn wait_for_change(&self) -> Option<DriverLocation> {
        Some(DriverLocation::Driver { address: String::new(), generation: self.0, mark: None })
    }
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_register_ends_a_silent_session_only_if_it_names_a_successor() {
    let fixture = Fixture::new();
    for (generation, expected) in [(1, None), (2, Some(SessionEnd::Replaced(2)))] {
        let worker = Worker::new(&fixture.job, "x", 1, Disk::VOLATILE);
        let locator = WatchingLocator(generation);
        assert_eq!(timeout(TIMEOUT, worker.wait_for_successor(&locator, 1)).await.ok(), expected);
    }
}
