//! Admission checks: whether a cluster accepts a token or an agent's key. None of them changes the cluster.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine};
use reqwest::StatusCode;
use reqwest::header::{ACCEPT, CONTENT_TYPE};
use serde::Deserialize;
use tepui_http::join::{JOIN_PATH, JoinRequest, POLICY_PATH, Policy, RENEW_PATH};
use tepui_proto::MediaType;
use tepui_proto::tepui::masters::News;
use tepui_scheduler::security::messages::AGENT_GONE_HEADER;
use tepui_sdk::event_stream::EventStream;
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};
use tepui_tls::{CertificateInfo, JoinToken, Tls};

use super::plan::{HostPlan, ServerKind};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// These are in a master's work directory.
pub(super) const RAFT_DIR: &str = "raft";
const REJOIN_REQUEST_FILE: &str = "rejoin-request.json";
/// A master writes it once it is a member.
pub(super) const MEMBERS_FILE: &str = "members.json";

/// What the leader says about the key of this host's agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum AgentAdmission {
    Admitted,
    /// The key is valid, but the agent's ID is banned.
    Gone,
    /// The agent has no key, or a revoked one.
    Unknown,
}

/// The public part of the security state of an agent that has joined.
#[derive(Deserialize)]
struct AgentState {
    policy: Policy,
    identity: AgentIdentity,
}

#[derive(Deserialize)]
struct AgentIdentity {
    chain: String,
}

/// The public part of a master's security state.
#[derive(Deserialize)]
struct MasterState {
    authorities: Vec<Authority>,
}

#[derive(Deserialize)]
struct Authority {
    certificate: String,
}

pub(super) fn read_master_ca_certs(plan: &HostPlan) -> anyhow::Result<String> {
    let path = plan.security_file(ServerKind::Master);
    let bytes = std::fs::read(&path).with_context(|| format!("read {}", path.display()))?;
    let state: MasterState =
        serde_json::from_slice(&bytes).with_context(|| format!("parse {}", path.display()))?;
    Ok(state.authorities.into_iter().map(|authority| authority.certificate).collect())
}

/// The agent itself reports a corrupt file when it starts.
fn read_agent_state(plan: &HostPlan) -> Option<AgentState> {
    serde_json::from_slice(&std::fs::read(plan.security_file(ServerKind::Agent)).ok()?).ok()
}

/// Returns whether a server has exchanged a token for its keys.
pub(super) fn has_keys(plan: &HostPlan, kind: ServerKind) -> bool {
    match kind {
        ServerKind::Master => plan.security_file(kind).exists(),
        ServerKind::Agent => read_agent_state(plan).is_some(),
    }
}

/// Returns whether a join takes over the data of a server whose settings are gone, as after a purge of the package.
/// [`check_join`] refuses the data of another cluster.
pub(super) fn adopts_data(plan: &HostPlan, kind: ServerKind) -> bool {
    plan.contact.is_some()
        && plan.servers.contains(&kind)
        && !plan.is_configured(kind)
        && has_keys(plan, kind)
}

/// Checks the address and, unless the host has joined already, the token.
pub(super) async fn check_join(plan: &HostPlan, address: &str, token: &JoinToken) -> anyhow::Result<()> {
    let tls = Tls::pinned(token.pin);
    probe(&tls, address).await.with_context(|| {
        format!(
            "found no master of the token's cluster at {address}; check the token, the address, the firewall \
             and the clock"
        )
    })?;
    if let Some(state) = read_agent_state(plan) {
        ensure_same_cluster(address, &state.policy.ca_certs.concat()).await?;
    }
    if adopts_data(plan, ServerKind::Master) {
        ensure_same_cluster(address, &read_master_ca_certs(plan)?).await?;
        ensure_still_member(plan, &tls, address).await?;
    } else if plan.servers.contains(&ServerKind::Master)
        && plan.work_dir(ServerKind::Master).join(MEMBERS_FILE).exists()
    {
        ensure_still_member(plan, &tls, address).await?;
    }
    // The cluster may need this host's master to elect a leader. The agent is checked again before it starts.
    if plan.servers.contains(&ServerKind::Agent)
        && let Ok(admission) = query_agent_admission(plan, address).await
    {
        ensure_not_gone(admission)?;
    }

    let master = plan.servers.contains(&ServerKind::Master);
    let has_joined = if master {
        has_keys(plan, ServerKind::Master)
    } else {
        query_agent_admission(plan, address).await? == AgentAdmission::Admitted
    };
    // An interrupted join may have spent the token's last use, and repeats it with this key.
    let kind = if master { ServerKind::Master } else { ServerKind::Agent };
    if has_joined || plan.work_dir(kind).join("security/join.key").exists() {
        return Ok(());
    }

    // The leader checks the token first. It then rejects the missing key with 400, which spends no use.
    let request = JoinRequest { token: Some(token.encode()), master, ..JoinRequest::default() };
    let response = post(&tls, address, JOIN_PATH, &request).await?;
    match response.status() {
        StatusCode::BAD_REQUEST if master => ensure_address_is_free(plan, &tls, address).await,
        StatusCode::BAD_REQUEST => Ok(()),
        StatusCode::FORBIDDEN => bail!(
            "{address} refuses the token: {}\n`tepui cluster invite` on a master's host prints new commands, with and \
             without --agent-only",
            response.text().await?.trim()
        ),
        status => bail!("{address} returned {status}; repeat the command when the cluster has a leader"),
    }
}

/// Fails if a new master has the address of a member. The leader refuses that too, but only after the installation.
async fn ensure_address_is_free(plan: &HostPlan, tls: &Tls, address: &str) -> anyhow::Result<()> {
    let dir = plan.work_dir(ServerKind::Master);
    if dir.join(RAFT_DIR).exists() || dir.join(REJOIN_REQUEST_FILE).exists() {
        // This is the member itself, or replaces it.
        return Ok(());
    }

    let own = plan.address(ServerKind::Master).to_string();
    ensure!(
        !read_masters(tls, address).await?.masters.contains(&own),
        "the cluster already has a master at {own}, whose data is not in {}; mount its disk or set --data-dir. If the \
         data is lost, run `tepui raft remove NODE` on another master's host, with the number from `tepui raft \
         status`, and repeat the command. A lost agent of this host stays listed until `tepui agents gone`",
        dir.display()
    );
    Ok(())
}

/// Fails if the data is that of a removed master, which would exit at every start.
async fn ensure_still_member(plan: &HostPlan, tls: &Tls, address: &str) -> anyhow::Result<()> {
    let dir = plan.work_dir(ServerKind::Master);
    if !dir.join(RAFT_DIR).exists() || dir.join(REJOIN_REQUEST_FILE).exists() {
        // It joins under a new node ID.
        return Ok(());
    }

    let own = plan.advertised_address();
    ensure!(
        read_masters(tls, address).await?.masters.contains(&own),
        "{} has the data of a master, but the cluster has none at {own}. If this host was retired, run `tepui cluster \
         reset` and repeat the command. If only its master was removed, `tepui raft rejoin` brings that back. \
         Otherwise set --ip, --port and --peer-port to its former addresses",
        dir.display()
    );
    Ok(())
}

/// Fails for an agent that would be shut down at every start.
pub(super) fn ensure_not_gone(admission: AgentAdmission) -> anyhow::Result<()> {
    ensure!(
        admission != AgentAdmission::Gone,
        "this host's agent was marked gone; run `tepui cluster reset` and repeat the command. To keep a master on this \
         host, reset it with --agent-only"
    );
    Ok(())
}

pub(super) async fn read_masters(tls: &Tls, address: &str) -> anyhow::Result<News> {
    let news = read_first_news(tls, address).await?;

    // A standby publishes a change of the members only after a delay.
    if let Some(leader) = news.leader.as_ref().filter(|leader| *leader != address)
        && let Ok(current) = read_first_news(tls, leader).await
        && current.serving()
    {
        return Ok(current);
    }
    Ok(news)
}

async fn read_first_news(tls: &Tls, address: &str) -> anyhow::Result<News> {
    let read_news = async {
        let request = build_client(tls)?.get(format!("https://{address}/tepui/v1/masters"));
        let response = request.header(ACCEPT, "application/json").send().await?.error_for_status()?;
        let mut stream = EventStream::<News>::new(response, MediaType::Json);
        stream.next().await?.context("the response has no record")
    };

    read_news.await.with_context(|| format!("list the masters at {address}"))
}

pub(super) async fn ensure_same_cluster(address: &str, ca_certs: &str) -> anyhow::Result<()> {
    let result = probe(&Tls::trusting(ca_certs)?, address).await;
    result.with_context(|| {
        format!(
            "this host belongs to a cluster already, and found no master of it at {address}; to leave that cluster, \
             run `tepui cluster reset`"
        )
    })
}

pub(super) async fn query_agent_admission(plan: &HostPlan, address: &str) -> anyhow::Result<AgentAdmission> {
    let Some(state) = read_agent_state(plan) else { return Ok(AgentAdmission::Unknown) };
    let key = CertificateInfo::from_pem(&state.identity.chain)?.key;
    let request = JoinRequest { public_key: BASE64_STANDARD.encode(key.as_der()), ..JoinRequest::default() };

    let tls = Tls::trusting(&state.policy.ca_certs.concat())?;
    let response = post(&tls, address, RENEW_PATH, &request).await?;
    match response.status() {
        StatusCode::OK if response.headers().contains_key(AGENT_GONE_HEADER) => Ok(AgentAdmission::Gone),
        StatusCode::OK => Ok(AgentAdmission::Admitted),
        StatusCode::FORBIDDEN => Ok(AgentAdmission::Unknown),
        status => bail!("{address} returned {status}; repeat the command when the cluster has a leader"),
    }
}

/// The leader can refuse an agent that has a certificate, and only the agent can be asked without a user's token.
pub(super) async fn is_agent_registered(plan: &HostPlan) -> anyhow::Result<bool> {
    let builder =
        client_builder(ProxyPolicy::Direct, TlsPolicy::TrustNone, TimeoutPolicy::Total(REQUEST_TIMEOUT));
    let url = format!("http://{}/tepui/v1/health/ready", plan.address(ServerKind::Agent));
    Ok(builder.build()?.get(url).send().await?.status() == StatusCode::OK)
}

async fn probe(tls: &Tls, address: &str) -> anyhow::Result<()> {
    build_client(tls)?.get(format!("https://{address}{POLICY_PATH}")).send().await?.error_for_status()?;
    Ok(())
}

async fn post(
    tls: &Tls,
    address: &str,
    path: &str,
    request: &JoinRequest,
) -> anyhow::Result<reqwest::Response> {
    let builder = build_client(tls)?.post(format!("https://{address}{path}"));
    Ok(builder.header(CONTENT_TYPE, "application/json").body(serde_json::to_vec(request)?).send().await?)
}

fn build_client(tls: &Tls) -> reqwest::Result<reqwest::Client> {
    let builder =
        client_builder(ProxyPolicy::Direct, TlsPolicy::masters(tls), TimeoutPolicy::Total(REQUEST_TIMEOUT));
    builder.https_only(true).build()
}
