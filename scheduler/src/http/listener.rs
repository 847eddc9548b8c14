//! HTTP listener of the master. It exports the number of open connections as a metric.

use std::sync::Arc;

use axum::Router;
use tepui_proto::connections::Bounds;
use tepui_tls::Tls;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::stats::Metrics;

pub(crate) use tepui_http::listener::bind;

/// Serves `router` on `listener` until `stop` is cancelled. Open connections may finish their current requests.
pub(crate) async fn serve(
    listener: TcpListener,
    router: Router,
    limits: Bounds,
    tls: Tls,
    metrics: Arc<Metrics>,
    tracker: TaskTracker,
    stop: CancellationToken,
) {
    let count_open = move |change| {
        metrics.connections.inc_by(change);
    };
    tepui_http::listener::serve(listener, router, limits, tls, count_open, tracker, stop).await;
}
