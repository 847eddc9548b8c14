//! In-process tests of drivers and executors over real connections: executors outlive their driver, the slots of lost
//! executors are reassigned, and unauthenticated peers are rejected.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use super::HighestGeneration;
use super::locate::{Locate, Location};
use super::main::{ExecutorEnd, serve_driver};
use crate::driver::pool::{self, Gate, Listener, PoolSlots, Roster};
use crate::driver::{Engine, EngineError, Point, Probe, Setup, Stopped};
use crate::environment::Orders;
use crate::files::Disk;
use crate::job::Job;
use crate::local::{MemoryRegister, published_files};
use crate::register::{DriverAddress, Register, RegisterStore};
use crate::shared::{self, Shared};
use crate::wire::auth::JobKey;
use crate::wire::{FromExecutor, ToExecutor, read_frame, write_frame};

const RECORDS: i64 = 600;
const PATIENCE: Duration = Duration::from_secs(60);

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
struct Meets<'a>(u64, &'a Path);

impl Probe for Meets<'_> {
    async fn reach(&self, _: Point, _: u64) -> Result<(), Stopped> {
        while !HighestGeneration::load(self.1).is_ok_and(|highest| highest.get() >= self.0) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        Ok(())
    }
}

/// Finds the driver in the register, as executors do, but without masters.
struct MemoryLocate(MemoryRegister);

impl Locate for MemoryLocate {
    async fn locate(&self) -> Result<Location, String> {
        let found = self.0.writer(0).get().await.map_err(|error| error.to_string())?;
        let Some(found) = found else { return Ok(Location::Nowhere) };
        let register: Register = serde_json::from_slice(&found.value).map_err(|error| error.to_string())?;
        Ok(match register.driver {
            _ if register.finished => Location::Finished,
            Some(DriverAddress { address, generation, mark }) => {
                Location::Driver { address, generation, mark }
            }
            None => Location::Nowhere,
        })
    }
}

struct World {
    folder: TempDir,
    job: Job,
    register: MemoryRegister,
    executors: JoinSet<ExecutorEnd>,
}

impl World {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().display();
        std::fs::create_dir_all(folder.path().join("in")).unwrap();
        let lines: String = (0..RECORDS).map(|n| format!("{n},k{},{}\n", n % 7, n * 10)).collect();
        std::fs::write(folder.path().join("in/a.csv"), format!("seq,key,time\n{lines}")).unwrap();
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
        Self { folder, job, register: MemoryRegister::default(), executors: JoinSet::new() }
    }

    fn start_executor(&mut self, name: &str) -> AbortHandle {
        let (job, locate, name) = (self.job.clone(), MemoryLocate(self.register.clone()), name.to_owned());
        let sandbox = self.folder.path().join(&name);
        std::fs::create_dir_all(&sandbox).unwrap();
        self.executors.spawn(async move {
            let mut highest = HighestGeneration::load(&sandbox).unwrap();
            serve_driver(&job, &name, &locate, &mut highest, Disk::VOLATILE, PATIENCE).await
        })
    }

    /// Runs one driver generation until it ends.
    async fn drive(&self, stop: impl Probe + Copy) -> (Result<(), EngineError>, Register) {
        let generation = self.register.next_generation();
        let key = JobKey::load_or_create(&self.job.checkpoint.place()).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let (events, inbox) = pool::events();
        let gate = Gate::new(&self.job, generation, key);
        let roster = Roster::default();
        let listener = Listener::new(listener, gate, roster.clone(), events);
        let mut engine = Engine::new(Setup {
            job: self.job.clone(),
            store: self.register.writer(generation),
            slots: PoolSlots::new(inbox, Duration::from_secs(5), self.job.supervision, stop, roster),
            probe: stop,
            disk: Disk::VOLATILE,
            generation,
            address: Some(address),
            orders: Orders::default(),
        });
        engine.claim().await.unwrap();
        let end = tokio::select! {
            end = timeout(PATIENCE, engine.run()) => end.expect("the driver is stuck"),
            () = listener.run() => unreachable!("it runs until it is dropped"),
        };
        (end, engine.register().clone())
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
    let mut world = World::new();
    world.start_executor("e1");
    world.start_executor("e2");
    for (point, batch) in [(Point::MidSlots, 3), (Point::BeforeCommit, 5), (Point::Committed, 9)] {
        let (end, _) = world.drive(StopAt(Some((point, batch)))).await;
        assert!(end.is_err(), "the driver should have stopped at {point:?}");
    }
    let (end, register) = world.drive(Meets(4, &world.folder.path().join("e1"))).await;
    end.unwrap();
    assert_eq!(register.totals.records, RECORDS as u64);
    world.assert_counted_once();
    while let Some(end) = timeout(PATIENCE, world.executors.join_next()).await.expect("executors exit") {
        assert_eq!(end.unwrap(), ExecutorEnd::Dismissed, "the same executors served all four drivers");
    }
    let highest = HighestGeneration::load(&world.folder.path().join("e1")).unwrap();
    assert_eq!(highest.get(), 4);
}

async fn something_published(sink: &Path) {
    let deadline = Instant::now() + PATIENCE;
    while published_files(sink).map_or(0, |files| files.len()) == 0 {
        assert!(Instant::now() < deadline, "nothing is published");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_executors_slots_are_run_by_the_others() {
    let mut world = World::new();
    let first = world.start_executor("e1");
    let sink = world.job.sink.path.clone();
    let replace = async {
        something_published(&sink).await;
        first.abort();
    };
    let locate = MemoryLocate(world.register.clone());
    let (job, sandbox) = (world.job.clone(), tempfile::tempdir().unwrap());
    let second = async {
        replace.await;
        let mut highest = HighestGeneration::load(sandbox.path()).unwrap();
        serve_driver(&job, "e2", &locate, &mut highest, Disk::VOLATILE, PATIENCE).await
    };
    let ((end, _), end_of_second) = tokio::join!(world.drive(StopAt(None)), second);
    end.unwrap();
    assert_eq!(end_of_second, ExecutorEnd::Dismissed);
    world.assert_counted_once();
}

/// Locates the driver through a relay.
struct Detour(MemoryLocate, String);

impl Locate for Detour {
    async fn locate(&self) -> Result<Location, String> {
        Ok(match self.0.locate().await? {
            Location::Driver { generation, mark, .. } => {
                Location::Driver { address: self.1.clone(), generation, mark }
            }
            other => other,
        })
    }
}

/// Relays traffic between executors and the driver until `silent` is set. Connections then stay open, as behind a
/// firewall that drops packets.
async fn relay(listener: TcpListener, locate: MemoryLocate, silent: Arc<AtomicBool>) {
    async fn pass(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, silent: Arc<AtomicBool>) {
        let mut piece = [0; 4096];
        while let Ok(length @ 1..) = from.read(&mut piece).await {
            if silent.load(Ordering::Relaxed) {
                std::future::pending::<()>().await;
            }
            if to.write_all(&piece[..length]).await.is_err() {
                return;
            }
        }
    }
    let mut ways = JoinSet::new();
    loop {
        let (executor, _) = listener.accept().await.unwrap();
        let Ok(Location::Driver { address, .. }) = locate.locate().await else { continue };
        let Ok(driver) = TcpStream::connect(address).await else { continue };
        let ((from_executor, to_executor), (from_driver, to_driver)) =
            (executor.into_split(), driver.into_split());
        ways.spawn(pass(from_executor, to_driver, silent.clone()));
        ways.spawn(pass(from_driver, to_executor, silent.clone()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_of_an_executor_that_is_cut_off_from_its_driver_run_elsewhere() {
    let mut world = World::new();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let silent = Arc::new(AtomicBool::new(false));
    let relay = relay(listener, MemoryLocate(world.register.clone()), silent.clone());
    let detour = Detour(MemoryLocate(world.register.clone()), address);
    let (job, first, second) =
        (world.job.clone(), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    world.executors.spawn(async move {
        let mut highest = HighestGeneration::load(first.path()).unwrap();
        serve_driver(&job, "e1", &detour, &mut highest, Disk::VOLATILE, PATIENCE).await
    });
    let locate = MemoryLocate(world.register.clone());
    let other = async {
        something_published(&world.job.sink.path).await;
        silent.store(true, Ordering::Relaxed);
        let mut highest = HighestGeneration::load(second.path()).unwrap();
        serve_driver(&world.job, "e2", &locate, &mut highest, Disk::VOLATILE, PATIENCE).await
    };
    let both = async { tokio::join!(world.drive(StopAt(None)), other) };
    let ((end, _), end_of_other) = tokio::select! {
        ended = both => ended,
        () = relay => unreachable!("it runs until it is dropped"),
    };
    end.unwrap();
    assert_eq!(end_of_other, ExecutorEnd::Dismissed);
    world.assert_counted_once();
    let end = timeout(PATIENCE, world.executors.join_next()).await.expect("the executor exits");
    assert_eq!(
        end.unwrap().unwrap(),
        ExecutorEnd::Dismissed,
        "it learns from the register that the job has finished"
    );
}

fn hello(job: &Job, highest_generation: u64, nonce: &str) -> FromExecutor {
    FromExecutor::Hello {
        job: job.name.clone(),
        job_hash: job.text_hash(),
        work_hash: Some(job.work_hash()),
        executor: "x".into(),
        capacity: 1,
        highest_generation,
        nonce: nonce.into(),
    }
}

/// Runs a handshake with a listener of generation 5. Returns its message after the proof, or `None` if it disconnects.
async fn knock(job: &Job, greeting: FromExecutor, proof: impl Fn(&str) -> String) -> Option<ToExecutor> {
    let key = JobKey::load_or_create(&job.checkpoint.place()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (events, _inbox) = pool::events();
    let listener = Listener::new(listener, Gate::new(job, 5, key), Roster::default(), events);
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
        answer = timeout(PATIENCE, client) => answer.expect("the listener is stuck"),
        () = listener.run() => unreachable!("it runs until it is dropped"),
    }
}

#[tokio::test]
async fn unauthenticated_and_newer_executors_are_rejected() {
    let world = World::new();
    let job = &world.job;
    let key = JobKey::load_or_create(&job.checkpoint.place()).unwrap();
    let knows = |nonce: &str| key.mac(&crate::wire::auth::proof_parts("net", "x", nonce, "mine"));
    let guesses = |_: &str| "guess".to_owned();
    let replayed = |_: &str| knows("an older nonce");

    assert_eq!(knock(job, hello(job, 5, "mine"), knows).await, Some(ToExecutor::Ping));
    assert_eq!(knock(job, hello(job, 0, "mine"), guesses).await, None);
    assert_eq!(knock(job, hello(job, 0, "mine"), replayed).await, None);
    assert_eq!(knock(job, FromExecutor::Pong, knows).await, None);
    let newer = knock(job, hello(job, 6, "mine"), knows).await;
    assert!(
        matches!(newer, Some(ToExecutor::Stop { exit: false, .. })),
        "the driver is the stale side: {newer:?}"
    );
    let changed = |work_hash: Option<String>| FromExecutor::Hello {
        job: job.name.clone(),
        job_hash: "other".into(),
        work_hash,
        executor: "x".into(),
        capacity: 1,
        highest_generation: 0,
        nonce: "mine".into(),
    };
    for work_hash in [None, Some("other".into())] {
        let other = knock(job, changed(work_hash), knows).await;
        assert!(matches!(other, Some(ToExecutor::Stop { exit: true, .. })), "{other:?}");
    }
    let scaled = knock(job, changed(Some(job.work_hash())), knows).await;
    assert_eq!(scaled, Some(ToExecutor::Ping), "only the executor count differs");
}

#[tokio::test]
async fn a_driver_of_a_lower_generation_is_rejected() {
    let world = World::new();
    let sandbox = tempfile::tempdir().unwrap();
    let mut highest = HighestGeneration::load(sandbox.path()).unwrap();
    highest.raise(7).unwrap();
    let key = JobKey::load_or_create(&world.job.checkpoint.place()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let driver = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let Ok(FromExecutor::Hello { highest_generation: 7, nonce, .. }) = read_frame(&mut stream).await
        else {
            panic!("expected Hello")
        };
        let mac = key.mac(&crate::wire::auth::welcome_parts("net", "6", &nonce, "mine"));
        let welcome = ToExecutor::Welcome { generation: 6, nonce: "mine".into(), mac };
        write_frame(&mut stream, &welcome).await.unwrap();
        read_frame::<FromExecutor>(&mut stream).await.is_err()
    };
    let worker = super::session::Worker::new(&world.job, "x", 1, Disk::VOLATILE);
    let serve = worker.serve(&address, &mut highest, || panic!("the handshake must not succeed"));
    let (hung_up, end) = tokio::join!(driver, serve);
    assert!(hung_up);
    assert!(format!("{end:?}").contains("is stale"), "{end:?}");
}

/// Locates an unreachable driver that has written this sentinel file.
struct Marked(String);

impl Locate for Marked {
    async fn locate(&self) -> Result<Location, String> {
        Ok(Location::Driver { address: "127.0.0.1:1".into(), generation: 1, mark: Some(self.0.clone()) })
    }
}

#[tokio::test(start_paused = true)]
async fn an_executor_that_does_not_share_the_drivers_directories_exits() {
    let (driver, here) = (World::new(), World::new());
    for world in [&driver, &here] {
        std::fs::create_dir_all(world.job.checkpoint.state_folder().path).unwrap();
        std::fs::create_dir_all(world.job.sink.path.join(".staging")).unwrap();
    }
    let locate = Marked(shared::leave_mark(&driver.job, Disk::VOLATILE, 0, 1).unwrap());
    let mut ends = Vec::new();
    for world in [&driver, &here] {
        let mut highest = HighestGeneration::load(world.folder.path()).unwrap();
        ends.push(serve_driver(&world.job, "x", &locate, &mut highest, Disk::VOLATILE, PATIENCE).await);
    }
    assert_eq!(ends, [ExecutorEnd::Orphaned, ExecutorEnd::Estranged(Shared::Checkpoint)]);
}
