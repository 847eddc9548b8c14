//! Authenticated requests to one agent's API.
//!
//! A client with TLS sends a short-lived ticket for that agent, never its token, and accepts only that agent's
//! certificate. A plain client sends its Basic credentials. If the agent's address does not respond, the requests go
//! through a master, which then issues the ticket.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tepui_http::auth::{TICKET_PATH, Ticket, TicketRequest, UserInfo, WHOAMI_PATH};
use tepui_sdk::environment::{PRINCIPAL, SECRET};
use tepui_sdk::leader_call::LeaderCaller;
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tepui_tls::{Alpn, Expect, HostKind, Mode};
use tokio::sync::{Mutex, OnceCell};

use crate::api;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const TICKET_TIMEOUT: Duration = Duration::from_secs(20);

/// Clones share the ticket and the route.
#[derive(Clone)]
pub(crate) struct AgentClient {
    masters: LeaderCaller,
    agent_id: String,
    /// `host:port` of the agent.
    pub(crate) address: String,
    /// The ticket and the uptime at which to replace it. Unlike `Instant`, that advances while the host is suspended.
    ticket: Arc<Mutex<Option<(Ticket, i64)>>>,
    /// The start of the URLs through a master's tunnel, or `None` if the agent is reached directly.
    tunnel: Arc<OnceCell<Option<String>>>,
}

impl AgentClient {
    pub(crate) fn new(masters: &LeaderCaller, agent_id: &str, address: &str) -> Self {
        let agent_id = agent_id.to_owned();
        let address = address.to_owned();
        Self { masters: masters.clone(), agent_id, address, ticket: Arc::default(), tunnel: Arc::default() }
    }

    /// Starts a request to `/api/v1`, on a connection of its own.
    pub(crate) async fn post(&self) -> anyhow::Result<reqwest::RequestBuilder> {
        self.request(reqwest::Method::POST, "/api/v1").await
    }

    /// Starts a request, on a connection of its own.
    pub(crate) async fn request(
        &self,
        method: reqwest::Method,
        path: &str,
    ) -> anyhow::Result<reqwest::RequestBuilder> {
        let transport = self.masters.transport();
        let find = || Box::pin(transport.find_tunnel_to_agent(&self.agent_id, &self.address, self.probe()));
        match self.tunnel.get_or_try_init(find).await? {
            Some(base) => Ok(transport.request_through(base, method, path)),
            None => self.request_directly(method, path).await,
        }
    }

    /// An agent that accepts the connection counts as reachable, however slow it is.
    async fn probe(&self) -> anyhow::Result<()> {
        let request = self.request_directly(reqwest::Method::GET, "/health").await?;
        match request.timeout(2 * CONNECT_TIMEOUT).send().await {
            Err(error) if error.is_connect() => Err(error.without_url()).with_context(|| {
                format!(
                    "send a request to agent {}, directly or through a master (which needs mode strict or \
                     --agent-tunnel)",
                    self.address
                )
            }),
            _ => Ok(()),
        }
    }

    async fn request_directly(
        &self,
        method: reqwest::Method,
        path: &str,
    ) -> anyhow::Result<reqwest::RequestBuilder> {
        let tls = self.masters.transport().config().tls();
        let (ticket, host_id) = match tls {
            Some(_) => {
                let ticket = self.get_ticket().await;
                let ticket = ticket.with_context(|| format!("get a ticket for agent {}", self.address))?;
                (ticket.ticket, ticket.host_id)
            }
            None => (None, None),
        };

        let (policy, scheme) = match tls.zip(host_id) {
            Some((tls, host_id)) => {
                (TlsPolicy::Cluster(tls, Expect::Host(HostKind::Agent, host_id), Alpn::Http1), "https")
            }
            None => (TlsPolicy::TrustNone, "http"),
        };
        let client = client_builder(ProxyPolicy::Direct, policy, TimeoutPolicy::Connect(CONNECT_TIMEOUT))
            .redirect(reqwest::redirect::Policy::none())
            .http1_only()
            .tcp_nodelay(true)
            .build()
            .context("set up the HTTP client")?;
        let request = client.request(method, format!("{scheme}://{}{path}", self.address));
        let principal = std::env::var(PRINCIPAL).ok().filter(|name| !name.is_empty() && tls.is_none());
        Ok(match (ticket, principal) {
            (Some(ticket), _) => request.bearer_auth(ticket),
            (None, Some(principal)) => request.basic_auth(principal, std::env::var(SECRET).ok()),
            (None, None) => request,
        })
    }

    async fn get_ticket(&self) -> anyhow::Result<Ticket> {
        let mut cached = self.ticket.lock().await;
        let now = tepui_std_ext::clock::uptime_ms();
        if let Some((ticket, _)) = cached.as_ref().filter(|(_, renew_at)| now < *renew_at) {
            return Ok(ticket.clone());
        }

        let body = serde_json::to_vec(&TicketRequest { agent_id: self.agent_id.clone() })?;
        let ticket: Ticket =
            api::decode(&api::send(&self.masters, TICKET_PATH, Some(body), TICKET_TIMEOUT).await?)?;
        if ticket.host_id.is_none() {
            let user: UserInfo =
                api::decode(&api::send(&self.masters, WHOAMI_PATH, None, TICKET_TIMEOUT).await?)?;
            anyhow::ensure!(
                user.mode == Mode::Mixed.as_str(),
                "the agent has no valid certificate; restart it with --token-file"
            );
        }

        *cached = Some((ticket.clone(), now.saturating_add_unsigned(ticket.expires_in_ms / 2)));
        Ok(ticket)
    }
}
