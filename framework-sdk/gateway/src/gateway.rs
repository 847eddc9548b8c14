//! The gateway: runs the handlers on a thread of their own, so that they cannot delay the master's other work.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use axum::http::StatusCode;
use axum::http::header::{
    ALLOW, CACHE_CONTROL, HeaderName, HeaderValue, LOCATION, RETRY_AFTER, WWW_AUTHENTICATE,
};
use axum::response::Response;
use futures::future::BoxFuture;
use tepui_http::gateway::{Gateway, GatewayRequest, GatewayResponse};
use tepui_http::response;
use tepui_sdk::ClientConfig;
use tepui_sdk::leader_call::LeaderCaller;
use tepui_sdk::master_detector::MasterDetector;
use tepui_sdk::operator::Client;
use tepui_sdk::transport::Transport;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::{JoinSet, LocalSet};

use super::call::{Call, JSON, Reply};
use super::error::{ApiError, ErrorCode};
use super::jobs::{DirectoryCache, DriverPolls};
use super::limits::RequestLimit;
use super::route::{self, Effect, Lookup, Route};

const MAX_QUEUED_REQUESTS: usize = 1024;
const MAX_COMPUTATIONS: usize = 2;
/// Each holds a configuration file in memory.
const MAX_DOWNLOADS: usize = 4;
/// The long polls of streams together send at most this many reads to the leader at once.
const MAX_CONCURRENT_POLLS: usize = 32;
/// How long a handler may take, beyond the time for which a long poll waits.
const HANDLER_TIMEOUT: Duration = Duration::from_secs(30);
/// How long each of a handler's calls looks for a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(20);
/// The parsers are recursive, and their limits suit the main thread of a command.
const STACK_BYTES: usize = 16 << 20;

type QueuedRequest = (GatewayRequest, oneshot::Sender<GatewayResponse>);

/// The master's handle of the gateway's thread, which exits when this is dropped.
#[derive(Debug)]
pub struct RestGateway {
    requests: mpsc::Sender<QueuedRequest>,
}

/// What all requests share.
pub(super) struct GatewayState {
    pub(super) compute_permits: Arc<Semaphore>,
    pub(super) download_permits: Semaphore,
    /// A long poll of a stream holds one for each of its reads.
    pub(super) poll_permits: Semaphore,
    pub(super) directories: DirectoryCache,
    pub(super) driver_polls: DriverPolls,
    requests: RequestLimit,
    long_polls: RequestLimit,
    /// The connections to the masters without and with TLS, each with the CAs that they trust.
    connections: RefCell<Vec<(Option<String>, LeaderCaller)>>,
}

impl RestGateway {
    pub fn start() -> anyhow::Result<Self> {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        builder.enable_all().thread_stack_size(STACK_BYTES);
        let (requests, queue) = mpsc::channel(MAX_QUEUED_REQUESTS);

        // A runtime must not be dropped in an async context, so the thread creates it.
        let run = move || match builder.build() {
            Ok(runtime) => LocalSet::new().block_on(&runtime, serve(queue)),
            Err(error) => tracing::error!(%error, "failed to start the resource routes"),
        };
        let thread = std::thread::Builder::new().name("gateway".to_owned()).stack_size(STACK_BYTES);
        thread.spawn(run).context("start the thread of the resource routes")?;
        Ok(Self { requests })
    }
}

impl Gateway for RestGateway {
    fn handle(&self, request: GatewayRequest) -> BoxFuture<'_, GatewayResponse> {
        let (sender, receiver) = oneshot::channel();
        let is_full =
            matches!(self.requests.try_send((request, sender)), Err(mpsc::error::TrySendError::Full(_)));

        Box::pin(async move {
            receiver.await.unwrap_or_else(|_| {
                let error = if is_full {
                    ApiError::new(ErrorCode::TooManyRequests, "this master is overloaded; retry later")
                } else {
                    ApiError::new(ErrorCode::Internal, "the handler failed; see the master's log")
                };
                GatewayResponse { response: render_error(error), audit_detail: None }
            })
        })
    }

    fn encode_error(&self, status: StatusCode, reason: &str) -> Vec<u8> {
        let reason = if reason.is_empty() { status.canonical_reason().unwrap_or_default() } else { reason };
        ApiError::new(ErrorCode::from_status(status.as_u16()), reason).encode()
    }
}

impl GatewayState {
    /// Returns a client with the caller's rights. It has no certificate, so it cannot pass for a master.
    pub(super) fn connect(&self, request: &GatewayRequest) -> anyhow::Result<Client> {
        let mut connections = self.connections.borrow_mut();
        let shared = match connections.iter().find(|(ca_pem, _)| *ca_pem == request.ca_pem) {
            Some((_, shared)) => shared.clone(),
            None => {
                let config = request.ca_pem.as_deref().map(ClientConfig::trusting).transpose()?;
                let transport = Transport::with_config(&config.unwrap_or_else(ClientConfig::plain))?;
                let shared = LeaderCaller::new(transport, MasterDetector::new(request.masters.clone()));

                // The CAs from before a rotation are no longer needed.
                connections.retain(|(ca_pem, _)| ca_pem.is_some() != request.ca_pem.is_some());
                connections.push((request.ca_pem.clone(), shared.clone()));
                shared
            }
        };

        // The members may have changed since the last call.
        shared.detector().learn(&request.masters);
        let transport = shared.transport().with_authorization(request.authorization.as_deref());
        Ok(Client::with(LeaderCaller::new(transport, shared.detector().clone()))
            .retry_timeout(LEADER_TIMEOUT))
    }
}

async fn serve(mut queue: mpsc::Receiver<QueuedRequest>) {
    let state = Rc::new(GatewayState {
        compute_permits: Arc::new(Semaphore::new(MAX_COMPUTATIONS)),
        download_permits: Semaphore::new(MAX_DOWNLOADS),
        poll_permits: Semaphore::new(MAX_CONCURRENT_POLLS),
        directories: DirectoryCache::default(),
        driver_polls: DriverPolls::default(),
        requests: RequestLimit::default(),
        long_polls: RequestLimit::default(),
        connections: RefCell::default(),
    });

    let mut handlers = JoinSet::new();
    loop {
        tokio::select! {
            queued = queue.recv() => {
                let Some((request, sender)) = queued else { return };
                handlers.spawn_local(Box::pin(respond(state.clone(), request, sender)));
            }
            Some(_) = handlers.join_next() => {}
        }
    }
}

async fn respond(
    state: Rc<GatewayState>,
    request: GatewayRequest,
    mut sender: oneshot::Sender<GatewayResponse>,
) {
    let method = request.head.method.as_str();
    let path = request.head.uri.path();
    let mut audit_detail = None;

    let response = match route::find(method, path) {
        Lookup::Found(route, name) => {
            let result = tokio::select! {
                result = run_handler(state, route, name, &request) => result,
                () = sender.closed(), if route.effect != Effect::Change => return,
            };
            if route.effect == Effect::Change {
                audit_detail = describe_change(&result).map(|detail| format!("{method} {path}: {detail}"));
            }
            result.map_or_else(render_error, render_reply)
        }
        Lookup::OtherMethods(methods) => {
            let methods = methods.join(", ");
            let message = format!("this path takes {methods}, not {method}");
            let mut response = render_error(ApiError::new(ErrorCode::MethodNotAllowed, message));
            set_header(&mut response, ALLOW, &methods);
            response
        }
        Lookup::Unknown => {
            render_error(ApiError::new(ErrorCode::UnknownRoute, "no such route; see /tepui/v1/openapi.json"))
        }
    };

    // The client may have disconnected.
    let _ = sender.send(GatewayResponse { response, audit_detail });
}

async fn run_handler(
    state: Rc<GatewayState>,
    route: &'static Route,
    name: String,
    request: &GatewayRequest,
) -> Result<Reply, ApiError> {
    let principal = request.principal.clone();
    let _permit = match route.effect {
        Effect::Wait => state.long_polls.acquire(principal, "long polls")?,
        Effect::Read | Effect::Change => state.requests.acquire(principal, "requests")?,
    };

    let call = Call::new(state.clone(), route, name, request).await?;
    let notices = call.requester.notices.clone();
    let limit = HANDLER_TIMEOUT + if route.effect == Effect::Wait { call.timeout() } else { Duration::ZERO };
    let result = tokio::time::timeout(limit, (route.handler)(call)).await.unwrap_or_else(|_| {
        // The last message says what the handler was waiting for.
        let cause = notices.take().pop().map(|cause| format!(": {cause}")).unwrap_or_default();
        Err(ApiError::new(ErrorCode::UnknownOutcome, format!("no result after {limit:?}{cause}")))
    });

    result.map_err(|mut error| {
        if error.code == ErrorCode::UnknownOutcome && route.effect != Effect::Change {
            error.code = ErrorCode::Unavailable;
        }
        error
    })
}

/// Returns `None` for a request that had no effect. The leader audits a denial.
fn describe_change(result: &Result<Reply, ApiError>) -> Option<String> {
    match result {
        Ok(reply) => Some(reply.audit_detail.clone().unwrap_or_else(|| "done".to_owned())),
        Err(error) if error.code == ErrorCode::UnknownOutcome => Some("the outcome is unknown".to_owned()),
        Err(_) => None,
    }
}

fn render_reply(reply: Reply) -> Response {
    let mut response = response::body(JSON, reply.body);
    *response.status_mut() = reply.status;
    set_header(&mut response, CACHE_CONTROL, "no-store");
    if let Some(location) = &reply.location {
        set_header(&mut response, LOCATION, location);
    }
    response
}

fn render_error(error: ApiError) -> Response {
    let status = error.code.status();
    let mut response = render_reply(Reply { status, ..Reply::from_json(error.encode().into()) });
    match status {
        StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
            set_header(&mut response, RETRY_AFTER, "1");
        }
        StatusCode::UNAUTHORIZED => set_header(&mut response, WWW_AUTHENTICATE, "Bearer"),
        _ => {}
    }
    response
}

fn set_header(response: &mut Response, name: HeaderName, value: &str) {
    if let Ok(value) = HeaderValue::from_str(value) {
        response.headers_mut().insert(name, value);
    }
}
