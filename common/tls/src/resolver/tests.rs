//! Tests of the name cache, with a name server that responds when the test says so.

use std::sync::{Mutex, mpsc};

use tokio::time::{advance, timeout};

use super::cache::{MAX_EXTERNAL_IDLE_TIME, REFRESH_INTERVAL};
use super::*;

const NAME: &str = "m1.test";

type LookupResult = Result<Vec<SocketAddr>, ResolveError>;

struct Fixture {
    cache: NameCache,
    responses: mpsc::Sender<LookupResult>,
}

impl Fixture {
    fn new(known_hosts: &str) -> Self {
        let (responses, inbox) = mpsc::channel();
        let inbox = Mutex::new(inbox);
        let cache = NameCache::new(move |_| inbox.lock().unwrap().recv().unwrap_or_else(|_| not_found()));
        cache.import(known_hosts);
        Self { cache, responses }
    }

    async fn respond(&self, result: LookupResult) {
        self.responses.send(result).unwrap();
        self.cache.settle(NAME).await;
    }

    async fn resolve(&self) -> LookupResult {
        self.cache.resolve(NAME, NameScope::Cluster).await
    }
}

fn found(host: u8) -> LookupResult {
    Ok(vec![SocketAddr::from(([192, 0, 2, host], 0))])
}

fn not_found() -> LookupResult {
    Err(ResolveError::NotFound { name: NAME.to_owned() })
}

#[tokio::test(start_paused = true)]
async fn one_lookup_outlives_the_requests_that_time_out() {
    let fixture = Fixture::new("");
    assert_eq!(fixture.cache.find_error(NAME), None);
    for _ in 0..30 {
        assert!(timeout(Duration::from_millis(150), fixture.resolve()).await.is_err());
    }
    assert_eq!(fixture.cache.find_error(NAME), Some(ResolveError::Pending { name: NAME.to_owned() }));

    fixture.respond(found(1)).await;
    assert_eq!(fixture.resolve().await, found(1));
    assert_eq!(fixture.cache.find_error("M1.test"), None);
}

#[tokio::test(start_paused = true)]
async fn the_last_address_is_used_until_a_slow_name_server_reports_a_move() {
    let fixture = Fixture::new("m1.test=192.0.2.1,malformed,other=x");
    assert_eq!(fixture.resolve().await, found(1));

    fixture.respond(found(2)).await;
    assert_eq!(fixture.resolve().await, found(2));
    assert_eq!(fixture.cache.export([NAME, "other"].into_iter()), "m1.test=192.0.2.2");
}

#[tokio::test(start_paused = true)]
async fn only_an_external_name_that_was_deleted_loses_its_address() {
    let fixture = Fixture::new("m1.test=192.0.2.1");
    let outage: LookupResult = Err(ResolveError::Failed { name: NAME.to_owned(), reason: "down".to_owned() });
    let steps = [
        (outage.clone(), found(1)),
        (not_found(), not_found()),
        (outage.clone(), outage),
        (found(1), found(1)),
    ];

    for (response, external) in steps {
        advance(REFRESH_INTERVAL).await;
        assert_eq!(fixture.resolve().await, found(1));
        fixture.respond(response).await;
        assert_eq!(fixture.cache.resolve(NAME, NameScope::External).await, external);
    }
}

#[tokio::test]
async fn literals_and_the_hosts_file_resolve_with_their_port() {
    for literal in ["192.0.2.1:80", "[fd00::1]:80"] {
        assert_eq!(resolve_address(literal).await.unwrap(), [literal.parse::<SocketAddr>().unwrap()]);
    }
    let local = resolve_address("localhost:80").await.unwrap()[0];
    assert!(local.ip().is_loopback() && local.port() == 80);
    assert!(resolve_address("localhost").await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_external_name_that_was_idle_waits_for_its_lookup() {
    let fixture = Fixture::new("");
    fixture.cache.prefetch(NAME);
    fixture.respond(found(1)).await;

    advance(MAX_EXTERNAL_IDLE_TIME).await;
    assert!(timeout(Duration::from_secs(5), fixture.cache.resolve(NAME, NameScope::External)).await.is_err());
    assert_eq!(fixture.resolve().await, found(1));
}

#[tokio::test]
async fn a_connection_falls_back_to_the_next_address() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed = socket.local_addr().unwrap();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let open = listener.local_addr().unwrap();

    assert_eq!(connect_to_any(&[closed, open]).await.unwrap().peer_addr().unwrap(), open);
    assert_eq!(connect_to_any(&[closed, closed]).await.unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
}
