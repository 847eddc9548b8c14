//! Invitations: the commands with which further hosts join.
//!
//! Agents get a token of their own, because a master's token yields the CA's key.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Serialize;
use tepui_scheduler::security::messages::{ClientAccess, CreateToken, TOKENS_PATH};
use tepui_sdk::operator::Client;
use tepui_sdk::transport::Request;
use tepui_std_ext::duration::DurationStyle;

use super::flags::parse_address;
use super::plan::ServerKind;
use crate::api;
use crate::args::{parse_duration, to_millis};

/// The smallest cluster that survives the loss of a master.
const RECOMMENDED_MASTERS: u32 = 3;

#[derive(Clone, Debug, clap::Args)]
pub(super) struct InviteFlags {
    /// Number of masters that may join [default: as many as the cluster lacks to have three].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(0..=8))]
    new_masters: Option<u32>,
    /// Lifetime of the tokens.
    #[arg(long, default_value = "1hrs", value_parser = parse_ttl, value_name = "DURATION")]
    ttl: Duration,
}

fn parse_ttl(text: &str) -> anyhow::Result<Duration> {
    let ttl = parse_duration(text)?;
    ensure!(
        ttl >= Duration::from_secs(1),
        "must be at least 1secs; `tepui token create` makes unlimited tokens"
    );
    Ok(ttl)
}

#[derive(Serialize)]
pub(super) struct Invitation {
    address: String,
    ttl_ms: u64,
    new_masters: u32,
    master_token: Option<String>,
    agent_token: String,
}

pub(super) async fn create(client: &Client, flags: &InviteFlags) -> anyhow::Result<Invitation> {
    let agent = create_token(client, ServerKind::Agent, flags.ttl, None).await?;
    let address = parse_address(&find_live_master(client, &agent.masters).await?)?;

    let missing = RECOMMENDED_MASTERS.saturating_sub(u32::try_from(agent.masters.len())?);
    let new_masters = flags.new_masters.unwrap_or(missing);
    let master_token = match new_masters {
        0 => None,
        uses => Some(create_token(client, ServerKind::Master, flags.ttl, Some(uses)).await?.token),
    };
    Ok(Invitation {
        address,
        ttl_ms: to_millis(flags.ttl),
        new_masters,
        master_token,
        agent_token: agent.token,
    })
}

async fn find_live_master(client: &Client, masters: &[String]) -> anyhow::Result<String> {
    for master in masters {
        if client.caller().call_at(master, &Request::get("/version")).await.is_ok() {
            return Ok(master.clone());
        }
    }
    masters.first().cloned().context("the leader lists no master")
}

pub(super) async fn create_token(
    client: &Client,
    kind: ServerKind,
    ttl: Duration,
    uses: Option<u32>,
) -> anyhow::Result<ClientAccess> {
    let request =
        CreateToken { kind: kind.to_string(), ttl_ms: Some(to_millis(ttl)), uses, ..CreateToken::default() };
    let timeout = client.deadline() - tokio::time::Instant::now();
    let response =
        api::send(client.caller(), TOKENS_PATH, Some(serde_json::to_vec(&request)?), timeout).await;
    api::decode(&response.with_context(|| format!("create a token for {kind}s"))?)
}

impl Invitation {
    /// The tokens go to standard input, because every user of a host can read arguments, and sudo logs them.
    pub(super) fn render(&self, raft_profile: Option<&str>) -> String {
        let Self { address, new_masters, agent_token, .. } = self;
        // A shell takes the brackets of an IPv6 address for a pattern.
        let quote = if address.starts_with('[') { "'" } else { "" };
        let join = format!("    tepui cluster join {quote}{address}{quote}");

        let mut text = String::new();
        if let Some(token) = &self.master_token {
            text += &format!(
                "To add a master and an agent, run this as root on {new_masters} more of your hosts:\n"
            );
            let timers = raft_profile.map(|name| format!(" --raft-profile {name}")).unwrap_or_default();
            text += &format!("{join}{timers} <<< {token}\n");
        }
        text += "To add only an agent, run this as root on any number of hosts:\n";
        text += &format!("{join} --agent-only <<< {agent_token}\n");

        let ttl = DurationStyle::Compact.format_ms(self.ttl_ms);
        text + &format!(
            "Keep the tokens secret. They expire in {ttl}; `tepui cluster invite` prints new ones.\n"
        )
    }
}
