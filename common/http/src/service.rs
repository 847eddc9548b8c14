//! HTTP service of one connection: runs each request with an account, and charges responses until they are written.

use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody, to_bytes};
use axum::http::{Request, Version};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use tepui_tls::ConnectionInfo;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::HttpError;
use crate::budget::{ACCOUNT, RequestAccount, ServerBudgets, overloaded};
use crate::pool::PoolCharge;
use crate::request::collapse_repeated_headers;
use crate::unread_body::{self, Reuse};

/// HTTP/2 requests that a connection may have in flight regardless of other connections.
const GUARANTEED_STREAMS: usize = 8;
/// Responses and chunks of up to this size are not charged.
const UNCHARGED_BYTES: usize = 1 << 10;
/// Maximum charge for a chunk of a stream. Larger ones are events, which have a budget of their own.
const MAX_CHUNK_CHARGE_BYTES: usize = 256 << 10;
/// Maximum time that a handler continues after its client has disconnected.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(60);

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response, Infallible>> + Send>>;

/// State that all connections of a listener share.
pub(crate) struct ServerContext {
    pub(crate) router: TowerToHyperService<Router>,
    pub(crate) budgets: Arc<ServerBudgets>,
    pub(crate) tracker: TaskTracker,
    pub(crate) stop: CancellationToken,
}

pub(crate) struct ConnectionService {
    server: Arc<ServerContext>,
    info: ConnectionInfo,
    streams: Arc<Semaphore>,
    /// Cancelled when an unread response or event stream is evicted. Only closing the connection frees its memory.
    eviction: CancellationToken,
}

impl ConnectionService {
    pub(crate) fn new(server: Arc<ServerContext>, info: ConnectionInfo, eviction: CancellationToken) -> Self {
        Self { server, info, streams: Arc::new(Semaphore::new(GUARANTEED_STREAMS)), eviction }
    }
}

impl Service<Request<Incoming>> for ConnectionService {
    type Response = Response;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn call(&self, request: Request<Incoming>) -> ResponseFuture {
        let mut stream = None;
        if request.version() == Version::HTTP_2 {
            let sources = [&self.streams, &self.server.budgets.streams];
            stream = sources.into_iter().find_map(|streams| streams.clone().try_acquire_owned().ok());
            if stream.is_none() {
                // A response without a body is not subject to flow control, so it holds no memory.
                return Box::pin(async { Ok(HttpError::unavailable("").into_response()) });
            }
        }

        let (mut request, reuse) = unread_body::track(request);
        request.extensions_mut().insert(self.info.clone());
        let account = RequestAccount::for_connection(self.server.budgets.clone(), self.eviction.clone());
        let future: ResponseFuture = match collapse_repeated_headers(request.headers_mut()) {
            Ok(()) => Box::pin(ACCOUNT.scope(account.clone(), self.server.router.call(request))),
            Err(error) => Box::pin(async {
                drop(request);
                Ok(error.into_response())
            }),
        };

        let handler = RunningHandler { future: Some(future), account, server: self.server.clone() };
        Box::pin(handler.respond(stream, self.eviction.clone(), reuse))
    }
}

/// A handler that continues after a disconnect if it holds memory for a call. The call may be queued for an event loop,
/// so releasing its charge early would let a client fill that queue.
struct RunningHandler {
    future: Option<ResponseFuture>,
    account: Arc<RequestAccount>,
    server: Arc<ServerContext>,
}

impl RunningHandler {
    async fn respond(
        mut self,
        stream: Option<OwnedSemaphorePermit>,
        eviction: CancellationToken,
        mut reuse: Reuse,
    ) -> Result<Response, Infallible> {
        let mut response = self.future.as_mut().expect("the handler has not run yet").await?;
        self.future = None;
        reuse.discard_rest(&mut response).await;
        reuse.announce(&mut response);

        let length = response.body().size_hint().exact();
        if length.is_some_and(|length| length <= UNCHARGED_BYTES as u64) {
            return Ok(response);
        }

        let (parts, body) = response.into_parts();
        let pool = self.server.budgets.responses.clone();
        // Only a buffered body has an exact size.
        let body = if length.is_some() {
            let mut charge = pool.register(eviction);
            match to_bytes(body, usize::MAX).await {
                Ok(bytes) if charge.grow_to(bytes.len()) => {
                    Body::from(Bytes::from_owner(ChargedBytes { bytes, _charge: charge }))
                }
                _ => {
                    let mut response = overloaded().into_response();
                    reuse.announce(&mut response);
                    return Ok(response);
                }
            }
        } else {
            let is_reserved = self.account.is_reserved();
            Body::new(body.map_frame(move |frame| {
                let _held_by_body = &stream;
                frame.map_data(|bytes| {
                    if is_reserved || bytes.len() <= UNCHARGED_BYTES {
                        return bytes;
                    }

                    // A chunk cannot be rejected, but it evicts older ones.
                    let mut charge = pool.register(eviction.clone());
                    charge.grow_to(bytes.len().min(MAX_CHUNK_CHARGE_BYTES));
                    Bytes::from_owner(ChargedBytes { bytes, _charge: charge })
                })
            }))
        };

        Ok(Response::from_parts(parts, body))
    }
}

impl Drop for RunningHandler {
    fn drop(&mut self) {
        if let Some(future) = self.future.take()
            && self.account.holds_call()
            && !std::thread::panicking()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let stop = self.server.stop.clone();
            let finish = async move {
                stop.run_until_cancelled(tokio::time::timeout(ABANDONED_TIMEOUT, future)).await;
            };
            self.server.tracker.spawn_on(finish, &runtime);
        }
    }
}

/// Response data that stays charged until hyper has written it, which is long after it has dropped the body.
struct ChargedBytes {
    bytes: Bytes,
    _charge: PoolCharge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
