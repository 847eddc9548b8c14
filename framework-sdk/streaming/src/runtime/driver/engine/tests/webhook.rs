//! Tests of the webhook sink against a server with scripted responses.

mod requests;

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use super::engine::FnProbe;
use crate::language::job::Job;
use crate::runtime::driver::{Engine, EngineError, EngineSetup, NoProbe, Point, Probe, Stopped};
use crate::runtime::environment::DriverOptions;
use crate::storage::Disk;
use crate::storage::backends::cluster::memory::MemoryStore;
use crate::storage::register::RegisterStore;
use crate::testing::{Minio, seeds};
use crate::tools::local::{LocalSlots, MemoryRegister, run_generation};

const JOB: &str = "name = 'hook'\nslots = 2\n[source]\nkind = 'files'\npath = '{root}/in'\nfinite = true\n\
    columns = [{ name = 'n', type = 'int' }]\n\
    [sink]\nkind = 'webhook'\nurl = '{url}'\n[checkpoint]\npath = '{root}/state'\n\
    [batch]\ninterval_ms = 10\nmax_records = 10\n[backpressure]\nenabled = false\n";

/// Stops the first driver between the two parts of the second batch.
#[derive(Clone, Default)]
struct StopOnce(Arc<AtomicBool>);

impl Probe for StopOnce {
    async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
        let stops = (point, batch) == (Point::MidPublish, 2) && !self.0.swap(true, Ordering::SeqCst);
        if stops { Err(Stopped(point)) } else { Ok(()) }
    }
}

/// Runs `job` to completion, starting a new driver after each stop.
async fn run(job: impl Fn() -> Job) -> Result<(), EngineError> {
    let (register, probe) = (MemoryRegister::default(), StopOnce::default());
    loop {
        let generation = register.next_generation();
        match run_generation(&job(), &register, generation, probe.clone(), Disk::VOLATILE).await {
            Err(EngineError::Stopped(_)) => {}
            result => return result.map(drop),
        }
    }
}

/// Reads one request: its `Idempotency-Key` and its body.
async fn read_request(stream: &mut BufReader<TcpStream>) -> Option<(String, String)> {
    let (mut key, mut length) = (String::new(), 0);
    loop {
        let mut line = String::new();
        if stream.read_line(&mut line).await.ok()? == 0 {
            return None;
        }
        let Some((name, value)) = line.split_once(':') else {
            if line == "\r\n" {
                break;
            }
            assert_eq!(line, "POST /in HTTP/1.1\r\n");
            continue;
        };
        match name.to_lowercase().as_str() {
            "idempotency-key" => key = value.trim().to_owned(),
            "content-length" => length = value.trim().parse().unwrap(),
            _ => {}
        }
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await.ok()?;
    Some((key, String::from_utf8(body).unwrap()))
}

/// Runs a job over 40 records. Returns the request bodies by key.
async fn run_with_server(
    set_checkpoint: impl Fn(&Job) -> Job,
    respond: impl Fn(usize) -> Option<&'static str>,
) -> (Result<(), EngineError>, BTreeMap<String, Vec<String>>) {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let job = Job::from_toml_str(&prepare_job(dir.path(), &listener, 40)).unwrap();
    serve_during(&listener, respond, Box::pin(run(|| set_checkpoint(&job)))).await
}

/// Writes an input file with the first `records` numbers, and returns the job file.
pub(super) fn prepare_job(dir: &Path, listener: &TcpListener, records: u64) -> String {
    std::fs::create_dir_all(dir.join("in")).unwrap();
    let lines: String = (0..records).map(|n| format!("{n}\n")).collect();
    std::fs::write(dir.join("in/a.csv"), format!("n\n{lines}")).unwrap();

    let url = format!("http://{}/in", listener.local_addr().unwrap());
    JOB.replace("{root}", &dir.display().to_string()).replace("{url}", &url)
}

/// Serves until `work` ends. `respond` returns the status for the n-th request, or `None` to disconnect.
pub(super) async fn serve_during<T>(
    listener: &TcpListener,
    respond: impl Fn(usize) -> Option<&'static str>,
    work: impl Future<Output = T>,
) -> (T, BTreeMap<String, Vec<String>>) {
    let mut received = BTreeMap::<String, Vec<String>>::new();
    let mut count = 0;
    let hook = async {
        loop {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            while let Some((key, body)) = read_request(&mut stream).await {
                received.entry(key).or_default().push(body);
                count += 1;
                let Some(status) = respond(count) else { break };
                let response = format!("HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n");
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    };
    let result = tokio::select! {
        result = work => result,
        () = hook => unreachable!("it serves forever"),
    };
    (result, received)
}

async fn read_register(register: &MemoryRegister) -> serde_json::Value {
    let stored = register.writer(0).get().await.unwrap();
    stored.map(|stored| serde_json::from_slice(&stored.value).unwrap()).unwrap_or_default()
}

/// Returns a probe that keeps appending numbers to `path`, and that kills or fences its driver at a random point.
fn feed_until_fault(
    rng: &mut SmallRng,
    path: &Path,
    written: &Arc<AtomicU64>,
    register: &MemoryRegister,
) -> FnProbe {
    // The first two points are reached only once.
    let fault_at = Point::ALL[rng.random_range(2..Point::ALL.len())];
    let is_killed = rng.random_bool(0.5);
    let mut left = rng.random_range(1..4);
    // Only a batch with a backlog has several parts.
    let step = if fault_at == Point::MidPublish { 12 } else { rng.random_range(1..6) };

    let mut file = std::fs::OpenOptions::new().append(true).open(path).unwrap();
    let written = Arc::clone(written);
    let register = register.clone();
    FnProbe::new(move |point, _| {
        if matches!(point, Point::Recovered | Point::Published) {
            let first = written.fetch_add(step, Ordering::Relaxed);
            let lines: String = (first..first + step).map(|n| format!("{n}\n")).collect();
            file.write_all(lines.as_bytes()).unwrap();
        }
        left -= i32::from(point == fault_at);
        if left == 0 && !is_killed {
            register.next_generation();
        }
        left == 0 && is_killed
    })
}

#[tokio::test]
async fn embedded_parts_keep_their_keys_and_rows_when_drivers_are_killed_or_fenced() {
    for seed in seeds(3) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let text = prepare_job(dir.path(), &listener, 0);
        let finite = Job::from_toml_str(&text).unwrap();
        let endless = Job::from_toml_str(&text.replace("finite = true", "")).unwrap();

        let store = MemoryStore::default();
        let register = MemoryRegister::default();
        let written = Arc::new(AtomicU64::new(0));
        let drivers = async {
            for _ in 0..8 {
                let probe = feed_until_fault(&mut rng, &dir.path().join("in/a.csv"), &written, &register);
                let job = store.keep(&endless);
                let driver =
                    run_generation(&job, &register, register.next_generation(), probe, Disk::VOLATILE);
                let error = Box::pin(driver).await.unwrap_err();
                let is_expected =
                    matches!(error, EngineError::Fenced { .. }) || error.to_string().contains("stopped at");
                assert!(is_expected, "seed {seed}: {error}");

                let stored = read_register(&register).await;
                for file in stored["committed"]["outputs"].as_array().unwrap() {
                    let sealed =
                        stored["embedded_output"][file["staged"].as_str().unwrap()].as_str().unwrap();
                    assert!(!STANDARD.decode(sealed).unwrap().windows(5).any(|part| part == b"{\"n\":"));
                }
                assert_eq!(job.staging_dir().list().unwrap(), [""; 0], "seed {seed}");
            }

            let job = store.keep(&finite);
            let driver = run_generation(&job, &register, register.next_generation(), NoProbe, Disk::VOLATILE);
            Box::pin(driver).await.unwrap();
        };
        let ((), received) = serve_during(&listener, |_| Some("204 No Content"), Box::pin(drivers)).await;

        let mut rows = Vec::new();
        for bodies in received.values() {
            assert!(bodies.iter().all(|body| *body == bodies[0]), "seed {seed}: {bodies:?}");
            rows.extend(bodies[0].lines().map(str::to_owned));
        }
        let mut expected =
            Vec::from_iter((0..written.load(Ordering::Relaxed)).map(|n| format!("{{\"n\":{n}}}")));
        rows.sort_unstable();
        expected.sort_unstable();
        assert_eq!(rows, expected, "seed {seed}");
    }
}

#[tokio::test]
async fn embedded_parts_are_not_resent_once_their_job_is_quiet() {
    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let job =
        Job::from_toml_str(&prepare_job(dir.path(), &listener, 4).replace("finite = true", "")).unwrap();
    let store = MemoryStore::default();
    let register = MemoryRegister::default();

    let drivers = async {
        let first = store.keep(&job);
        let driver = run_generation(&first, &register, register.next_generation(), NoProbe, Disk::VOLATILE);
        let is_published = || async { (read_register(&register).await["published"] == true).then_some(()) };
        tokio::select! {
            result = Box::pin(driver) => panic!("{result:?}"),
            result = tepui_testkit::eventually("the publication", is_published) => result.unwrap(),
        }

        let second = store.keep(&job);
        let probe = FnProbe::new(|point, _| point == Point::Recovered);
        let driver = run_generation(&second, &register, register.next_generation(), probe, Disk::VOLATILE);
        Box::pin(driver).await.unwrap_err()
    };
    let (error, received) = serve_during(&listener, |_| Some("204 No Content"), Box::pin(drivers)).await;

    assert!(matches!(error, EngineError::Stopped(_)), "{error}");
    assert_eq!(received.values().map(Vec::len).collect::<Vec<_>>(), [1]);
}

#[tokio::test]
async fn a_terminated_driver_leaves_its_successor_only_the_parts_that_were_not_accepted() {
    for (status, grace, is_published) in [
        ("204 No Content", Duration::from_secs(60), true),
        ("503 Service Unavailable", Duration::ZERO, false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let text = prepare_job(dir.path(), &listener, 4).replace("finite = true", "");
        let job = Job::from_toml_str(&text).unwrap();
        let store = MemoryStore::default();
        let register = MemoryRegister::default();

        let first = store.keep(&job);
        let generation = register.next_generation();
        let mut engine = Box::new(Engine::new(EngineSetup {
            slots: LocalSlots::new(&first, Disk::VOLATILE, NoProbe),
            job: first,
            store: register.writer(generation),
            probe: NoProbe,
            disk: Disk::VOLATILE,
            generation,
            address: None,
            options: DriverOptions::default(),
        }));
        Box::pin(engine.claim()).await.unwrap();

        // The request arrives while the driver waits for the webhook's response.
        let request = CancellationToken::new();
        let respond = |_: usize| {
            request.cancel();
            Some(status)
        };
        let driver = Box::pin(engine.run_until(request.cancelled(), grace));
        let (result, sent) = serve_during(&listener, respond, driver).await;
        drop(engine);
        assert!(result.is_none() && sent.len() == 1, "{result:?}, {sent:?}");
        assert_eq!(read_register(&register).await["published"] == true, is_published, "{status}");

        let second = store.keep(&job);
        let probe = FnProbe::new(|point, _| point == Point::Recovered);
        let driver = run_generation(&second, &register, register.next_generation(), probe, Disk::VOLATILE);
        let (result, resent) = serve_during(&listener, |_| Some("204 No Content"), Box::pin(driver)).await;
        assert!(matches!(result, Err(EngineError::Stopped(_))), "{result:?}");
        assert_eq!(resent.keys().eq(sent.keys()), !is_published, "{status}: {resent:?}");
    }
}

#[tokio::test]
async fn a_driver_that_is_terminated_with_an_unstored_plan_records_its_last_publication() {
    /// Adds input after batch 1, and holds batch 2 once it is planned.
    #[derive(Clone)]
    struct HoldSecondBatch {
        input: std::path::PathBuf,
        is_held: CancellationToken,
    }

    impl Probe for HoldSecondBatch {
        async fn reach(&self, point: Point, batch: u64) -> Result<(), Stopped> {
            if (point, batch) == (Point::Published, 1) {
                let mut file = std::fs::OpenOptions::new().append(true).open(&self.input).unwrap();
                file.write_all(b"4\n").unwrap();
            }
            if (point, batch) == (Point::Planned, 2) {
                self.is_held.cancel();
                std::future::pending::<()>().await;
            }
            Ok(())
        }
    }

    let dir = tempfile::tempdir().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let text = prepare_job(dir.path(), &listener, 4).replace("finite = true", "");
    let store = MemoryStore::default();
    let job = store.keep(&Job::from_toml_str(&text).unwrap());
    let register = MemoryRegister::default();

    let is_held = CancellationToken::new();
    let generation = register.next_generation();
    let mut engine = Box::new(Engine::new(EngineSetup {
        slots: LocalSlots::new(&job, Disk::VOLATILE, NoProbe),
        job,
        store: register.writer(generation),
        probe: HoldSecondBatch { input: dir.path().join("in/a.csv"), is_held: is_held.clone() },
        disk: Disk::VOLATILE,
        generation,
        address: None,
        options: DriverOptions::default(),
    }));
    Box::pin(engine.claim()).await.unwrap();

    let request = async {
        is_held.cancelled().await;
        assert_ne!(read_register(&register).await["published"], true);
    };
    let driver = Box::pin(engine.run_until(request, Duration::from_secs(60)));
    let (result, sent) = serve_during(&listener, |_| Some("204 No Content"), driver).await;
    assert!(result.is_none() && sent.len() == 1, "{result:?}, {sent:?}");

    let stored = read_register(&register).await;
    assert!(stored["published"] == true && stored["committed"]["batch"] == 1, "{stored}");
}

#[tokio::test]
async fn each_part_is_retried_with_the_same_key_until_accepted() {
    let (result, received) = run_with_server(Job::clone, |count| match count {
        2 => Some("503 Service Unavailable"),
        4 => Some("429 Too Many Requests"),
        // Accepted, but the response is lost.
        6 => None,
        _ => Some("204 No Content"),
    })
    .await;
    result.unwrap();
    let run = received.keys().next().unwrap().split('/').nth(1).unwrap().to_owned();
    assert_eq!(run.len(), 36, "the key must contain a unique run ID: {received:?}");
    let keys: Vec<&str> = received.keys().map(String::as_str).collect();
    let key = |batch, part| format!("hook/{run}/{batch}/{part}");
    let expected: Vec<String> = (1..=4).flat_map(|batch| [key(batch, 0), key(batch, 1)]).collect();
    assert_eq!(keys, expected);
    assert_eq!(
        received.values().map(Vec::len).sum::<usize>(),
        8 + 3,
        "three parts were retried, and none was resent after the driver restart"
    );
    for bodies in received.values() {
        assert!(bodies.iter().all(|body| *body == bodies[0]), "the same key, the same part: {bodies:?}");
    }
    let rows: String = received.values().map(|bodies| bodies[0].as_str()).collect();
    assert_eq!(rows, (0..40).map(|n| format!("{{\"n\":{n}}}\n")).collect::<String>());
}

#[tokio::test]
async fn accepted_parts_are_not_resent_when_staged_in_a_bucket() {
    let Some(server) = Minio::start(false) else { return };
    let (result, received) = run_with_server(|job| server.keep(job), |_| Some("204 No Content")).await;
    result.unwrap();
    assert_eq!(received.values().map(Vec::len).collect::<Vec<_>>(), [1; 8]);
}

#[tokio::test]
async fn accepted_parts_are_not_resent_when_staged_in_the_cluster() {
    let store = MemoryStore::default();
    let (result, received) = run_with_server(|job| store.keep(job), |_| Some("204 No Content")).await;
    result.unwrap();
    assert_eq!(received.values().map(Vec::len).collect::<Vec<_>>(), [1; 8]);
}

#[tokio::test]
async fn an_address_that_refuses_stops_the_job() {
    for status in ["400 Bad Request", "301 Moved Permanently"] {
        let (result, _) = run_with_server(Job::clone, |_| Some(status)).await;
        let error = result.unwrap_err();
        let expected = format!("/1/0 with {status}; check the URL and the server's log");
        assert!(matches!(error, EngineError::Sink(_)) && error.to_string().ends_with(&expected), "{error}");
    }
}

/// CA certificate locations come from the environment, so these tests are rerun in a separate process.
#[test]
fn webhooks_and_receivers_need_no_certificates() {
    let mut tests = std::process::Command::new(std::env::current_exe().unwrap());
    tests.args(["an_address_that_refuses_stops_the_job", "unreplicated_invalid_and_unauthenticated"]);
    let output = tests.env("SSL_CERT_FILE", "/dev/null").env("SSL_CERT_DIR", "/dev/null").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    assert!(stdout.contains("ok. 2 passed"), "{stdout}");
}
