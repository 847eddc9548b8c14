//! The releases of the masters and agents, read with calls that every release serves.

use std::time::Duration;

use anyhow::Context;
use tepui_proto::release::Release;
use tepui_sdk::operator::Client;
use tepui_sdk::transport::Request;
use tepui_sdk::v1::VersionInfo;
use tokio::time::{Instant, sleep, timeout_at};

use super::{OutdatedProcess, POLL_INTERVAL};
use crate::api;
use crate::commands::admin::raft::status::query_all;

/// The state of the servers, as far as an upgrade depends on it.
#[derive(Default)]
pub(super) struct ServerSurvey {
    pub(super) outdated: Vec<OutdatedProcess>,
    /// Why no driver may be replaced yet.
    pub(super) obstacles: Vec<String>,
    pub(super) notes: Vec<String>,
    newest: Option<Release>,
}

impl ServerSurvey {
    /// Reads the state until it has no obstacle, for at most `wait`.
    pub(super) async fn read_when_ready(
        client: &Client,
        masters: &[String],
        wait: Duration,
    ) -> anyhow::Result<Self> {
        let deadline = Instant::now() + wait;
        loop {
            let survey = Box::pin(Self::read(client, masters)).await?;
            if survey.obstacles.is_empty() || Instant::now() >= deadline {
                return Ok(survey);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn read(client: &Client, masters: &[String]) -> anyhow::Result<Self> {
        let mut survey = Self::default();
        survey.read_agents(client).await?;
        survey.read_masters(client, masters).await?;

        let own = Release::current();
        if let Some(newest) = survey.newest.filter(|newest| *newest > own) {
            anyhow::bail!(
                "this command is of release {own}, and the cluster has servers of {newest}; use that one"
            );
        }
        if !survey.outdated.is_empty() {
            survey.obstacles.push(format!("install {own} on the hosts of the old masters and agents first"));
        }
        Ok(survey)
    }

    fn record(&mut self, kind: &'static str, name: String, release: Option<Release>) {
        self.newest = self.newest.max(release);
        if release < Some(Release::current()) {
            self.outdated.push(OutdatedProcess { kind, name, release });
        }
    }

    async fn read_masters(&mut self, client: &Client, masters: &[String]) -> anyhow::Result<()> {
        let mut awaits_level = false;
        let mut reports = query_all(client, masters.to_vec()).await.context("query the masters")?;

        // The client's settings may still name a master that was removed.
        let members = reports.iter().flat_map(|report| &report.status).flat_map(|status| &status.members);
        let members = Vec::from_iter(members.map(|member| member.api_addr().to_owned()));
        reports.retain(|report| {
            report.status.is_some() || members.is_empty() || members.contains(&report.address)
        });

        for report in reports {
            let address = report.address;
            let request = Request::get("/version");
            let version = match &report.status {
                Some(_) => {
                    timeout_at(client.deadline(), client.caller().call_at(&address, &request)).await.ok()
                }
                None => None,
            };

            let Some((status, Ok(version))) = report.status.zip(version) else {
                self.obstacles
                    .push(format!("master {address} does not respond; start it, or use `tepui raft remove`"));
                continue;
            };
            awaits_level |= status.cluster_feature_level() < status.feature_level();
            self.record(
                "master",
                address,
                Release::parse(api::decode::<VersionInfo>(&version)?.build_user()),
            );
        }

        if awaits_level && self.outdated.is_empty() && self.obstacles.is_empty() {
            self.obstacles.push("the feature level has not risen yet; see `tepui raft status`".to_owned());
        }
        Ok(())
    }

    async fn read_agents(&mut self, client: &Client) -> anyhow::Result<()> {
        let list = client.get_agents().await.context("list the agents")?;
        let mut absent = Vec::from_iter(list.recovered_agents.iter().map(api::name_host));

        for agent in &list.agents {
            let Some(info) = &agent.agent_info else { continue };
            self.record("agent", api::name_host(info).to_owned(), Release::parse(agent.version()));
            if !agent.active() && !agent.deactivated() {
                absent.push(api::name_host(info));
            }
        }
        if let Some(name) = absent.first() {
            self.obstacles.push(format!("agent {name} is not connected; see `tepui agents`"));
        }

        // Masters of 0.1.0 do not list them.
        for agent in api::list_agents_in_state(client, "unreachable").await.unwrap_or_default() {
            let name = agent.name.unwrap_or(agent.hostname);
            self.notes.push(format!(
                "agent {name} is unreachable; if it returns, upgrade it and repeat the command"
            ));
        }
        Ok(())
    }
}
