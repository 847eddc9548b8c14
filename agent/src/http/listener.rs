//! HTTP listener of the agent. It limits the number of connections so that tasks can still be launched.

use rustix::process::{Resource, getrlimit};
use tepui_proto::connections::Bounds;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use super::{App, router};

/// Serves requests until `stop` is cancelled. Requests in progress may then finish.
pub(crate) async fn serve(listener: TcpListener, app: App, limits: Bounds, stop: CancellationToken) {
    let limits = Bounds { connections: cap_connections(limits.connections), ..limits };
    let tracker = app.inner.tracker.clone();
    let tls = app.inner.settings.security.tls().clone();
    tepui_http::listener::serve(listener, router(app), limits, tls, |_| {}, tracker, stop).await;
}

/// Caps connections at half of the file descriptor limit, leaving the rest for tasks and the checkpoint.
fn cap_connections(connections: usize) -> usize {
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    usize::try_from(files / 2).map_or(connections, |half| connections.min(half))
}
