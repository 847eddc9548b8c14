//! HTTP accept loop: HTTP/1.1 and HTTP/2 without TLS on one port.
//!
//! It limits the number of connections so that tasks can still be launched, closes idle ones, sets `TCP_NODELAY`, and
//! shuts all connections down when the agent stops. It does not inspect requests.

use std::pin::pin;
use std::time::{Duration, Instant};

use axum::Router;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use hyper_util::service::TowerToHyperService;
use rustix::process::{Resource, getrlimit};
use tepui_proto::connections::{Bounds, Watch};
use tepui_proto::lines::Lines;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::{App, router};
use crate::runtime::milliseconds;

/// Pause after a failed `accept` (usually out of file descriptors), so that the loop does not spin.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Log rate limit, so that a connection flood does not flood the log.
const LINES_PER_SECOND: u32 = 1;

/// Serves requests until `stop` is cancelled. Requests in progress may then finish.
pub(crate) async fn serve(listener: TcpListener, app: App, limits: Bounds, stop: CancellationToken) {
    let router = router(app);
    let limits = Bounds { connections: cap_connections(limits.connections), ..limits };
    let mut connections = JoinSet::new();
    let (start, mut log_limiter) = (Instant::now(), Lines::new(LINES_PER_SECOND));
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = listener.accept() => accepted,
            Some(_ended) = connections.join_next() => continue,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            Err(error) => {
                tracing::warn!(%error, "failed to accept a connection");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        if connections.len() >= limits.connections {
            let now_ms = milliseconds(start.elapsed());
            let more = log_limiter.left_out(now_ms).unwrap_or(0);
            if log_limiter.pass(now_ms) {
                tracing::warn!(open = connections.len(), more, "rejected a connection: too many are open");
            }
            continue;
        }
        connections.spawn(serve_connection(stream, router.clone(), limits, stop.clone()));
    }
    // Free the port for the next agent now, however long the last requests take.
    drop(listener);
    while connections.join_next().await.is_some() {}
}

/// Caps connections at half of the file descriptor limit, leaving the rest for tasks and the checkpoint.
fn cap_connections(connections: usize) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(files / 2).map_or(connections, |half| connections.min(half))
}

async fn serve_connection(stream: TcpStream, router: Router, limits: Bounds, stop: CancellationToken) {
    // Events are small and must not be delayed by Nagle's algorithm.
    if stream.set_nodelay(true).is_err() {
        return;
    }
    let mut builder = Builder::new(TokioExecutor::new());
    // `Watch` distinguishes slow request headers from an idle connection; hyper's timer does not.
    builder.http1().timer(TokioTimer::new()).header_read_timeout(None);
    builder.http2().timer(TokioTimer::new());
    let watch = Watch::new(limits);
    let service = watch.service(TowerToHyperService::new(router));
    let mut connection = pin!(builder.serve_connection(watch.stream(TokioIo::new(stream)), service));
    let result = tokio::select! {
        result = watch.over(connection.as_mut(), TokioTimer::new()) => result,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            Some(connection.await)
        }
    };
    match result {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::trace!(%error, "connection closed with an error"),
        None => tracing::trace!("closed a connection after a timeout"),
    }
}
