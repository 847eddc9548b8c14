//! Tests of the webhook sink against a server with scripted responses.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};

use crate::language::job::Job;
use crate::runtime::driver::{EngineError, Point, Probe, Stopped};
use crate::storage::Disk;
use crate::storage::backends::cluster::memory::MemoryStore;
use crate::testing::Minio;
use crate::tools::local::{MemoryRegister, run_generation};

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

/// Runs a job over 40 records. `respond` returns the status for the n-th request, or `None` to disconnect. Returns the
/// request bodies by key.
async fn run_with_server(
    set_checkpoint: impl Fn(&Job) -> Job,
    respond: impl Fn(usize) -> Option<&'static str>,
) -> (Result<(), EngineError>, BTreeMap<String, Vec<String>>) {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(dir.path().join("in")).unwrap();
    let lines: String = (0..40).map(|n| format!("{n}\n")).collect();
    std::fs::write(dir.path().join("in/a.csv"), format!("n\n{lines}")).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}/in", listener.local_addr().unwrap());
    let text = JOB.replace("{root}", &dir.path().display().to_string()).replace("{url}", &url);
    let job = Job::from_toml_str(&text).unwrap();
    let (mut received, mut count) = (BTreeMap::<String, Vec<String>>::new(), 0);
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
        result = run(|| set_checkpoint(&job)) => result,
        () = hook => unreachable!("it serves forever"),
    };
    (result, received)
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
