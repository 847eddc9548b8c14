//! Sandbox proxy, `GET /tepui/v1/sandbox?agent_id=…&framework_id=…&task_id=…`: reads part of a task's file from its
//! agent. Any master serves it, so clients that read task output need network access to the masters only.
//!
//! The agent interprets the other parameters, and its response is forwarded unchanged. Only the agent knows which
//! sandbox they lead to, so it has the client's access reviewed again, by a ticket.

use std::time::Duration;

use axum::body::Body;
use axum::extract::Request;
use axum::response::Response;
use http_body_util::{BodyExt, Limited};
use hyper::client::conn::http1;
use hyper::header::{AUTHORIZATION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HOST, HeaderMap, HeaderValue};
use hyper::{Method, StatusCode};
use hyper_util::rt::TokioIo;
use tepui_http::HttpError;
use tepui_proto::ids::AgentId;
use tepui_proto::plain;
use tepui_scheduler_core::authorization::Action;
use tepui_scheduler_core::ids::TaskKey;
use tepui_tls::{Alpn, Expect, HostKind, MaybeTls};
use tokio::net::TcpStream;

use crate::http::App;
use crate::http::access::{Caller, endpoints, guard};
use crate::http::response::error;
use crate::view::tasks;
use crate::view::viewer::task_object;

/// Maximum number of concurrent requests to agents.
pub(crate) const MAX_CONCURRENT: usize = 256;
const PATH: &str = "/tepui/v1/sandbox";
/// Timeout of a proxied request. The agent may have to wait for its disk.
const PROXY_TIMEOUT: Duration = Duration::from_secs(10);
/// Limit on the agent's response body. An agent sends at most 1 MiB.
const MAX_BODY_BYTES: usize = 2 << 20;
const DEFAULT_AGENT_PORT: i32 = 5051;
/// Prefix of the headers that are forwarded in addition to `Content-Type`.
const HEADER_PREFIX: &str = "tepui-";

/// Handles one request.
pub(crate) async fn handle(app: &App, request: Request, caller: &Caller) -> Result<Response, HttpError> {
    let (head, _) = request.into_parts();
    let (method, query) = (&head.method, head.uri.query());
    if method != Method::GET {
        return Err(error::method_not_allowed("GET", method));
    }
    let agent_id = plain::parameter(query, "agent_id").filter(|id| !id.is_empty());
    let agent_id = agent_id.ok_or_else(|| HttpError::bad_request("expecting 'agent_id' to be present"))?;
    let agent_id = AgentId::from(agent_id.as_ref());
    let address = {
        let registry = app.read_view().registry;
        let parameter = |name| plain::parameter(query, name).unwrap_or_default();
        let key = TaskKey::new(&*parameter("framework_id"), &*parameter("task_id"));
        match tasks::find(&registry, &key) {
            Some(task) => caller.authorize(app, Action::AccessSandboxes, &task_object(&registry, task))?,
            None => caller.pass(app, guard::VIEW, PATH)?,
        }
        let info = registry.agents.get(&agent_id).and_then(|record| record.info.as_ref());
        let info = info.ok_or_else(|| {
            HttpError::new(StatusCode::NOT_FOUND, format!("agent '{agent_id}' is not registered"))
        })?;
        format!("{}:{}", info.hostname(), info.port.unwrap_or(DEFAULT_AGENT_PORT))
    };
    let _permit = app
        .proxy_permits
        .try_acquire()
        .map_err(|_| HttpError::unavailable("too many concurrent sandbox reads; retry later"))?;
    let ticket = endpoints::issue_ticket(app, caller, agent_id.as_str(), &head.uri)?;
    let authorization = match ticket.ticket {
        Some(ticket) => HeaderValue::try_from(format!("Bearer {ticket}")).ok(),
        // Mode `off` has no key to sign a ticket with.
        None => caller.principal().and(head.headers.get(AUTHORIZATION)).cloned(),
    };
    let exchange = async {
        let connection = connect(app, &address, ticket.host_id).await?;
        forward(connection, &address, query.unwrap_or_default(), authorization).await
    };
    let result = tokio::time::timeout(PROXY_TIMEOUT, exchange).await;
    let bad_gateway = |reason: String| {
        let status = StatusCode::BAD_GATEWAY;
        HttpError::new(status, format!("agent '{agent_id}' at {address} did not respond: {reason}"))
    };
    match result {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(error)) => Err(bad_gateway(error.to_string())),
        Err(_) => Err(bad_gateway(format!("timed out after {PROXY_TIMEOUT:?}"))),
    }
}

/// Opens a connection, with TLS if the agent has a certificate. There is no pool, because there are many agents and
/// each gets few requests.
async fn connect(app: &App, address: &str, host_id: Option<String>) -> std::io::Result<MaybeTls> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    match host_id {
        Some(id) => app.security.tls().connect(stream, Expect::Host(HostKind::Agent, id), Alpn::Http1).await,
        None => Ok(MaybeTls::Plain(stream)),
    }
}

async fn forward(
    connection: MaybeTls,
    address: &str,
    query: &str,
    authorization: Option<HeaderValue>,
) -> anyhow::Result<Response> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(connection)).await?;
    let mut request =
        hyper::Request::get(format!("{PATH}?{query}")).header(HOST, address).body(Body::empty())?;
    request.headers_mut().extend(authorization.map(|value| (AUTHORIZATION, value)));
    let exchange = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = Limited::new(body, MAX_BODY_BYTES).collect().await.map_err(anyhow::Error::from_boxed)?;
        let mut response = Response::new(Body::from(body.to_bytes()));
        *response.status_mut() = head.status;
        *response.headers_mut() = forwarded_headers(&head.headers);
        // Content from an agent must not run with the dashboard's origin.
        response
            .headers_mut()
            .insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox allow-downloads"));
        anyhow::Ok(response)
    };
    // The connection must be polled to make progress, and it may complete before the response has been consumed.
    let drive = async {
        let _closed = connection.await;
        std::future::pending().await
    };
    tokio::select! { result = exchange => result, never = drive => never }
}

fn forwarded_headers(headers: &HeaderMap) -> HeaderMap {
    let forwarded =
        headers.iter().filter(|(name, _)| **name == CONTENT_TYPE || name.as_str().starts_with(HEADER_PREFIX));
    forwarded.map(|(name, value)| (name.clone(), value.clone())).collect()
}
