//! Peer listener: limits connections and bodies, and admits only masters' certificates.
//!
//! Every request is checked, so mode `strict` and a change of CAs also apply to connections that are already open.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::HttpBody;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, StatusCode};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use tepui_tls::server::{CloseHook, ServerLimits, serve_with_close_hook};
use tepui_tls::{ConnectionInfo, HostKind, Mode, Tls};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;

use super::{MAX_BODY_BYTES, header, path};

/// A peer opens up to six connections, and closes idle ones before this server does.
const LIMITS: ServerLimits = ServerLimits {
    connections: 256,
    streams: 200,
    window_bytes: 1 << 20,
    idle_timeout: Duration::from_secs(600),
};
/// Total size of the bodies in progress. Snapshots go to disk and are not counted.
const BODY_BUDGET_BYTES: usize = 4 * MAX_BODY_BYTES;
/// Bodies up to this size need no budget, so that votes and heartbeats always pass.
const SMALL_BODY_BYTES: u64 = 1 << 10;

struct PeerAdmission {
    tls: Tls,
    secret: HeaderValue,
    budget: Semaphore,
}

/// Serves until dropped.
pub(crate) async fn serve(
    listener: TcpListener,
    router: Router,
    tls: Tls,
    secret: Option<String>,
    on_close: CloseHook,
) -> io::Result<()> {
    let secret = HeaderValue::try_from(secret.unwrap_or_default()).map_err(io::Error::other)?;
    let admission = PeerAdmission { tls: tls.clone(), secret, budget: Semaphore::new(BODY_BUDGET_BYTES) };
    let router = router.layer(from_fn_with_state(Arc::new(admission), admit));
    match serve_with_close_hook(listener, router, tls, LIMITS, on_close).await {}
}

async fn admit(State(admission): State<Arc<PeerAdmission>>, mut request: Request, next: Next) -> Response {
    let PeerAdmission { tls, secret, budget } = &*admission;
    match request.extensions().get::<ConnectionInfo>() {
        Some(ConnectionInfo { host: Some(host), .. })
            if host.identity.kind == HostKind::Master && tls.is_current(host) =>
        {
            // The certificate replaces the shared secret, which the handlers check.
            request.headers_mut().insert(header::SECRET, secret.clone());
        }
        Some(ConnectionInfo { tls: false, .. }) if tls.mode() != Mode::Strict => {}
        _ => {
            let reason = "the peer port requires TLS with the valid certificate of a master of this cluster";
            return (StatusCode::FORBIDDEN, reason).into_response();
        }
    }

    let length = request.body().size_hint().upper().unwrap_or(u64::MAX).min(MAX_BODY_BYTES as u64);
    // A request without the secret is rejected unread, and must not take budget from the peers meanwhile.
    let presented = request.headers().get(header::SECRET).map_or(&[][..], HeaderValue::as_bytes);
    let is_buffered =
        tepui_tls::constant_time_eq(presented, secret.as_bytes()) && request.uri().path() != path::SNAPSHOT;
    let charge = if is_buffered && length > SMALL_BODY_BYTES { length } else { 0 };
    let Ok(_permit) = budget.try_acquire_many(u32::try_from(charge).unwrap_or(u32::MAX)) else {
        return (StatusCode::SERVICE_UNAVAILABLE, "too many large peer requests are in progress")
            .into_response();
    };

    next.run(request).await
}
