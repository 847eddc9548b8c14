//! Tests of connection limits and timeouts: slow, idle and excess connections are closed without affecting other
//! clients.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use tepui_agent::Config;
use tepui_proto::v1;
use v1::TaskState as State;
use v1::executor::{call, event};

use crate::fixture::TestAgent;
use crate::mock_executor::{MockExecutor, task};
use crate::mock_master::{Master, TEST_TIMEOUT};

const HEALTH_REQUEST: &[u8] = b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n";

/// Starts an agent with a subscribed executor, whose event stream is open.
async fn with_executor(change: impl FnOnce(&mut Config)) -> (Master, TestAgent, MockExecutor) {
    let master = Master::start().await;
    let agent = TestAgent::start_with(vec![master.address.clone()], change).await;
    master.registration(1).await;
    master.run(task("t1", "e", "sleep 1000"), 1).await;
    let mut executor = MockExecutor::new(&agent.address, "e");
    executor.subscribe(call::Subscribe::default()).await;
    executor.next(event::Type::Launch).await;
    (master, agent, executor)
}

fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(TEST_TIMEOUT)).unwrap();
    stream
}

/// Returns whether a request on this connection gets a response. The connection stays open.
fn gets_response(stream: &mut TcpStream) -> bool {
    let mut head = Vec::new();
    let _ignored = stream.write_all(HEALTH_REQUEST);
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") {
        match stream.read(&mut byte) {
            Ok(1) => head.extend_from_slice(&byte),
            Ok(_) => return false,
            Err(error) => {
                assert_ne!(
                    error.kind(),
                    std::io::ErrorKind::WouldBlock,
                    "the agent neither responded nor closed"
                );
                return false;
            }
        }
    }
    assert!(head.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&head));
    true
}

/// Waits for the peer to close the connection and returns how long that took.
fn wait_for_close(mut stream: TcpStream) -> Duration {
    let start = Instant::now();
    let mut rest = Vec::new();
    if let Err(error) = stream.read_to_end(&mut rest) {
        assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the connection was never closed");
    }
    start.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_flood_does_not_affect_existing_connections() {
    let (_master, agent, mut executor) = with_executor(|config| config.max_connections = 12).await;
    let address = agent.address.clone();
    // This uses its own connection, which stays open.
    executor.report("t1", State::TaskRunning).await;
    let mut early = connect(&address);
    assert!(gets_response(&mut early));
    let flood: Vec<TcpStream> = (0..100).map(|_| connect(&address)).collect();
    // Connections over the limit are closed without a response; the others take the free slots.
    let mut rejected = 0;
    let mut held = Vec::new();
    for mut stream in flood {
        if gets_response(&mut stream) {
            held.push(stream);
        } else {
            rejected += 1;
        }
    }
    assert!((1..12).contains(&held.len()) && rejected >= 88, "{} held, {rejected} rejected", held.len());
    // Existing connections keep working.
    assert!(gets_response(&mut early));
    executor.report("t1", State::TaskRunning).await;
    // New connections are accepted as soon as others close.
    drop(held);
    let deadline = Instant::now() + TEST_TIMEOUT;
    while !gets_response(&mut connect(&address)) {
        assert!(Instant::now() < deadline, "new connections are still rejected");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_header_timeout_closes_partial_requests_but_not_idle_connections() {
    let head = Duration::from_millis(400);
    let (_master, agent, mut executor) = with_executor(|config| config.timers.header_timeout = head).await;
    let address = agent.address.clone();
    let mut idle = connect(&address);
    assert!(gets_response(&mut idle));
    // Send nothing, a partial request line, unterminated headers, and only the HTTP/2 preface. Then a partial second
    // request, and headers that never end.
    let mut incomplete = vec![connect(&address)];
    for part in
        [&b"GET"[..], &HEALTH_REQUEST[..HEALTH_REQUEST.len() - 2], b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"]
    {
        let mut stream = connect(&address);
        stream.write_all(part).unwrap();
        incomplete.push(stream);
    }
    let mut second = connect(&address);
    assert!(gets_response(&mut second));
    second.write_all(b"GET /health HT").unwrap();
    incomplete.push(second);
    let mut dripping = connect(&address);
    let mut drip = dripping.try_clone().unwrap();
    let dripper = std::thread::spawn(move || {
        let start = Instant::now();
        while drip.write_all(b"x").is_ok() && start.elapsed() < TEST_TIMEOUT {
            std::thread::sleep(Duration::from_millis(20));
        }
        start.elapsed()
    });
    for stream in incomplete {
        wait_for_close(stream);
    }
    let mut end = [0];
    assert!(!matches!(dripping.read(&mut end), Ok(1)), "trickled bytes must not extend the timeout");
    drop(dripping);
    assert!(dripper.join().unwrap() < TEST_TIMEOUT);
    // More than the header timeout has passed, but connections without a partial request are unaffected.
    assert!(gets_response(&mut idle), "an idle connection has another timer");
    executor.report("t1", State::TaskRunning).await;
    assert_eq!(agent.get("/health").await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_idle_timeout_closes_idle_connections_but_not_streams() {
    let (_master, agent, mut executor) =
        with_executor(|config| config.timers.idle_timeout = Duration::from_millis(300)).await;
    let mut idle = connect(&agent.address);
    assert!(gets_response(&mut idle));
    wait_for_close(idle);
    // The executor's stream has been silent for longer than the idle timeout.
    executor.report("t1", State::TaskRunning).await;
}
