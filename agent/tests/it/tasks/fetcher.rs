//! Tests of the fetcher and its cache, and of tasks whose files cannot be fetched.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use axum::Router;
use axum::extract::{Request, State as Shared};
use axum::http::StatusCode;
use sha2::{Digest, Sha256};
use tepui_proto::v1;
use tepui_testkit::{Prerequisite, require};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;
use v1::TaskState as State;
use v1::command_info::Uri;
use v1::task_status::Reason;

use crate::fixture::{TestAgent, wait_for, wait_for_lines};
use crate::mock_executor::task;
use crate::mock_master::{Master, TEST_TIMEOUT, shell};

/// Raw HTTP response for tests that act as the server themselves.
pub(crate) const RAW_RESPONSE: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 6\r\n\r\nhello\n";

/// A file server that counts requests. `/slow` never responds.
struct FileServer {
    address: String,
    requests: Arc<AtomicUsize>,
    serving: tokio::task::JoinHandle<()>,
}

impl Drop for FileServer {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl FileServer {
    async fn start(archive: Vec<u8>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::new(AtomicUsize::new(0));
        let router = Router::new().fallback(serve).with_state((requests.clone(), Arc::new(archive)));
        let runtime = tokio::runtime::Handle::current();
        let serving = runtime.spawn(async move { axum::serve(listener, router).await.unwrap() });
        Self { address, requests, serving }
    }
}

async fn serve(
    Shared((requests, archive)): Shared<(Arc<AtomicUsize>, Arc<Vec<u8>>)>,
    request: Request,
) -> Result<Vec<u8>, StatusCode> {
    requests.fetch_add(1, Ordering::Relaxed);
    match request.uri().path() {
        "/hello" => Ok(b"#!/bin/sh\necho hello\n".to_vec()),
        "/a.tar.gz" => Ok((*archive).clone()),
        "/slow" => std::future::pending().await,
        _ => Err(StatusCode::NOT_FOUND),
    }
}

fn archive() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("in")).unwrap();
    fs::write(dir.path().join("in/file"), "packed\n").unwrap();
    let output = Command::new("tar").args(["czf", "-", "in"]).current_dir(dir.path()).output().unwrap();
    assert!(output.status.success());
    output.stdout
}

pub(crate) fn with_uris(mut task: v1::TaskInfo, uris: Vec<Uri>) -> v1::TaskInfo {
    task.command.as_mut().unwrap().uris = uris;
    task
}

pub(crate) fn uri(value: String) -> Uri {
    Uri { value: Some(value), ..Default::default() }
}

#[tokio::test]
async fn files_are_fetched_before_the_command_starts() {
    let files = FileServer::start(archive()).await;
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let local = agent.work_dir().join("local");
    fs::write(&local, "local\n").unwrap();
    let digest: String =
        Sha256::digest("#!/bin/sh\necho hello\n").iter().map(|byte| format!("{byte:02x}")).collect();
    let uris = vec![
        Uri { executable: Some(true), ..uri(format!("{}/hello#sha256={digest}", files.address)) },
        uri(format!("{}/a.tar.gz", files.address)),
        Uri {
            extract: Some(false),
            output_file: Some("b/c.tar.gz".to_owned()),
            ..uri(format!("{}/a.tar.gz", files.address))
        },
        uri(format!("file://{}", local.display())),
    ];
    master.run(with_uris(shell("t", "./hello; cat in/file local; ls b"), uris), 1).await;
    master.update("t", State::TaskFinished).await;
    assert_eq!(wait_for_lines(&agent.sandbox("t").join("stdout")).await, "hello\npacked\nlocal\nc.tar.gz\n");
}

#[tokio::test]
async fn a_failed_fetch_fails_its_task_with_the_reason() {
    let files = FileServer::start(Vec::new()).await;
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let secret = agent.work_dir().join("secret");
    fs::write(&secret, "x").unwrap();
    fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
    let mut bad = vec![
        (format!("{}/none", files.address), "404"),
        (format!("{}/a.tar.gz", files.address), "unpack"),
        (format!("{}/hello#sha256={}", files.address, "0".repeat(64)), "SHA-256"),
        ("http://127.0.0.1:1/x".to_owned(), "onnect"),
        ("/no/such/file".to_owned(), "No such file"),
        ("hdfs://h/x".to_owned(), "'hdfs'"),
    ];
    if require(Prerequisite::Root) {
        bad.push((secret.display().to_string(), "denied"));
    }
    for (launch_seq, (address, expected)) in (1..).zip(bad) {
        let id = format!("t{launch_seq}");
        master.run(with_uris(shell(&id, "true"), vec![uri(address.clone())]), launch_seq).await;
        master.update(&id, State::TaskStarting).await;
        let failed = master.update_of(&id).await;
        assert_eq!((failed.state(), failed.reason()), (State::TaskFailed, Reason::ContainerLaunchFailed));
        assert!(
            failed.message().contains(expected) && failed.message().contains(&address),
            "{}",
            failed.message()
        );
    }
}

#[tokio::test]
async fn a_kill_aborts_fetching() {
    let files = FileServer::start(Vec::new()).await;
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    master.run(with_uris(shell("t", "true"), vec![uri(format!("{}/slow", files.address))]), 1).await;
    wait_for("the request", || (files.requests.load(Ordering::Relaxed) == 1).then_some(())).await;
    master.kill("t", 1_000_000).await;
    let killed = master.update("t", State::TaskKilled).await;
    assert_eq!(killed.reason(), Reason::TaskKilledDuringLaunch);
    wait_for("no process", || agent.processes().is_empty().then_some(())).await;
}

#[tokio::test]
async fn a_stalled_download_is_aborted() {
    let files = FileServer::start(Vec::new()).await;
    let master = Master::start().await;
    let _agent = TestAgent::start_with(vec![master.address.clone()], |config| {
        config.timers.fetcher_stall_timeout = Duration::from_millis(200);
    })
    .await;
    master.registration(1).await;
    master.run(with_uris(shell("t", "true"), vec![uri(format!("{}/slow", files.address))]), 1).await;
    master.update("t", State::TaskStarting).await;
    let failed = master.update_of("t").await;
    assert_eq!(failed.state(), State::TaskFailed, "{failed:?}");
}

#[tokio::test]
async fn the_executor_registration_timeout_starts_after_fetching() {
    let source = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let master = Master::start().await;
    let timeout = Duration::from_millis(300);
    let agent = TestAgent::start_with(vec![master.address.clone()], |config| {
        config.timers.executor_registration_timeout = timeout;
    })
    .await;
    master.registration(1).await;
    let mut with_file = task("laden", "e1", "sleep 1000");
    let command = with_file.executor.as_mut().unwrap().command.as_mut().unwrap();
    command.uris = vec![uri(format!("http://{}/file", source.local_addr().unwrap()))];
    master.run(with_file, 1).await;
    let (connection, _) = tokio::time::timeout(TEST_TIMEOUT, source.accept()).await.unwrap().unwrap();
    let mut request = BufReader::new(connection).lines();
    while !request.next_line().await.unwrap().unwrap().is_empty() {}
    // A later executor without files times out, which shows that the timeout would have expired.
    master.run(task("bare", "e2", "sleep 1000"), 2).await;
    assert_eq!(master.update("bare", State::TaskFailed).await.reason(), Reason::ExecutorRegistrationTimeout);

    let responded_at = Instant::now();
    request.get_mut().write_all(RAW_RESPONSE).await.unwrap();
    assert_eq!(master.update("laden", State::TaskFailed).await.reason(), Reason::ExecutorRegistrationTimeout);
    assert!(responded_at.elapsed() >= timeout);
    assert_eq!(wait_for_lines(&agent.sandbox("e1").join("file")).await, "hello\n");
}

#[tokio::test]
async fn a_cached_file_is_downloaded_once_for_all_tasks() {
    let files = FileServer::start(archive()).await;
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let cached = || vec![Uri { cache: Some(true), ..uri(format!("{}/a.tar.gz", files.address)) }];
    for launch_seq in 1..=5 {
        master.run(with_uris(shell(&format!("t{launch_seq}"), "cat in/file"), cached()), launch_seq).await;
    }
    for launch_seq in 1..=5 {
        let id = format!("t{launch_seq}");
        wait_for("its output", || {
            fs::read_to_string(agent.sandbox(&id).join("stdout"))
                .is_ok_and(|text| text == "packed\n")
                .then_some(())
        })
        .await;
    }
    assert_eq!(files.requests.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_file_larger_than_the_cache_bypasses_it() {
    let files = FileServer::start(archive()).await;
    let master = Master::start().await;
    let agent =
        TestAgent::start_with(vec![master.address.clone()], |config| config.fetcher_cache_bytes = 10).await;
    master.registration(1).await;
    let cached = vec![Uri { cache: Some(true), ..uri(format!("{}/a.tar.gz", files.address)) }];
    // From a cached archive only the contents reach the sandbox, so the archive itself proves the bypass.
    master.run(with_uris(shell("t", "cat in/file a.tar.gz"), cached), 1).await;
    master.update("t", State::TaskFinished).await;
    let users = fs::read_dir(agent.work_dir().join("cache")).unwrap();
    assert_eq!(users.flat_map(|user| fs::read_dir(user.unwrap().path()).unwrap()).count(), 0);
}

/// Output files are opened with the task's privileges, even if an archive put a symlink there before the start.
#[tokio::test]
async fn a_symlink_at_stdout_cannot_open_another_users_file() {
    if !require(Prerequisite::Root) {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let secret = dir.path().join("secret");
    fs::write(&secret, "as it was\n").unwrap();
    let inside = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(&secret, inside.path().join("stdout")).unwrap();
    let output =
        Command::new("tar").args(["czf", "-", "stdout"]).current_dir(inside.path()).output().unwrap();
    let files = FileServer::start(output.stdout).await;
    let master = Master::start().await;
    let _agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let uris = vec![uri(format!("{}/a.tar.gz", files.address))];
    master.run(with_uris(shell("t", "echo more"), uris), 1).await;
    master.update("t", State::TaskStarting).await;
    let failed = master.update_of("t").await;
    assert_eq!((failed.state(), failed.reason()), (State::TaskFailed, Reason::ContainerLaunchFailed));
    assert_eq!(fs::read_to_string(&secret).unwrap(), "as it was\n");
}
