//! Tests of the failure detector, against sockets that drop packets or respond slowly.

use axum::Router;
use axum::routing::get;
use futures::FutureExt;
use tepui_tls::{Tls, server};
use tokio::net::{TcpListener, TcpSocket};

use super::*;
use crate::runtime::receiver::admission::follow_roster;
use crate::runtime::receiver::wal_server::LIMITS;
use crate::storage::wal::client::WalClientError;
use crate::storage::wal::roster::{FORMAT, Roster};

fn endpoint_of(listener: &TcpListener) -> WalEndpoint {
    let address = listener.local_addr().unwrap().to_string();
    WalEndpoint { id: "disk".to_owned(), address, ..WalEndpoint::default() }
}

async fn serve_listings(listener: TcpListener, delay: Duration) -> std::convert::Infallible {
    let router = Router::new().route("/disk/logs", get(move || sleep(delay).map(|()| "[]")));
    server::serve(listener, router, Tls::new(), LIMITS).await
}

#[tokio::test]
async fn a_silent_server_is_waited_for_once_and_used_again_when_it_returns() {
    let fixture = Fixture::new("kind = 'http'");
    let client = WalClient::new(&fixture.job, None);

    // Once its backlog is full, a socket drops further connections without a reset.
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
    let listener = socket.listen(1).unwrap();
    let endpoint = endpoint_of(&listener);

    assert!(matches!(client.list(&endpoint).await, Err(WalClientError::Silent { .. })));
    let retry = client.read(&endpoint, "log", 0, 1).now_or_never();
    assert!(matches!(retry, Some(Err(WalClientError::Silent { .. }))));

    tokio::select! {
        never = serve_listings(listener, Duration::ZERO) => match never {},
        () = wait_until("the server's return", async || client.list(&endpoint).await.is_ok()) => {}
    }
}

#[tokio::test]
async fn an_idle_receiver_stops_waiting_for_a_server_that_has_been_replaced() {
    let fixture = Fixture::new("kind = 'http'");
    let client = WalClient::new(&fixture.job, None);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let silent = endpoint_of(&listener);
    let successor = WalEndpoint { task: Some("successor".to_owned()), ..silent.clone() };
    client.suspect(&silent).await;

    for (listed, suspects) in [(silent, 1), (successor, 0)] {
        let roster = Roster { format: FORMAT, disks: vec![listed], ..Roster::default() };
        let read = || std::future::ready(Ok(serde_json::to_vec(&roster).unwrap()));
        follow_roster(&client, read, std::future::pending).now_or_never();
        assert_eq!(client.list_suspects().len(), suspects);
    }
}

#[tokio::test]
async fn a_slow_server_is_not_given_up() {
    let fixture = Fixture::new("kind = 'http'");
    let client = WalClient::new(&fixture.job, None);
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
    let endpoint = endpoint_of(&listener);

    tokio::select! {
        never = serve_listings(listener, Duration::from_millis(2200)) => match never {},
        listing = client.list(&endpoint) => assert_eq!(listing.unwrap().logs, []),
    }
}

#[tokio::test]
async fn an_endpoint_file_that_hangs_does_not_block_the_runtime() {
    let fixture = Fixture::new("kind = 'http'");
    let dir = EndpointFiles::of(&fixture.job).unwrap().dir;
    let fifo = dir.join("slow.json");
    std::fs::create_dir_all(&dir).unwrap();
    nix::unistd::mkfifo(&fifo, nix::sys::stat::Mode::S_IRWXU).unwrap();

    let client = WalClient::of(&fixture.job);
    let mut loading = Box::pin(client.load_endpoints());
    assert!(loading.as_mut().now_or_never().is_none());

    let endpoint = WalEndpoint { id: "slow".to_owned(), agent: "a1".to_owned(), ..WalEndpoint::default() };
    std::fs::write(&fifo, serde_json::to_vec(&endpoint).unwrap()).unwrap();
    assert_eq!(loading.await.unwrap(), [endpoint]);
}
