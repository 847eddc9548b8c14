//! A job's WAL disks as its driver uses them: loaded when it claims the job, saved with the position, and consulted to
//! place executors.

use std::net::SocketAddr;

use tepui_proto::fencing;
use tepui_sdk::v1;

use crate::language::job::Job;
use crate::runtime::driver::EngineError;
use crate::storage::names::GENERATIONS_PER_RESTORE;
use crate::storage::register::RegisterStore;
use crate::storage::wal::client::WalClient;
use crate::storage::wal::endpoint::{EndpointFiles, REVISION, WalEndpoint};
use crate::storage::wal::roster::{FORMAT, MAX_DISKS, RECEIVERS_KEY, Roster};
use crate::storage::{Disk, FileFault};

/// Loads the roster into this process. A job that has none starts with the `saved` disks of its savepoint.
pub(crate) async fn load_disks(
    job: &Job,
    store: &impl RegisterStore,
    generation: u64,
    saved: &[WalEndpoint],
    disk: Disk,
) -> Result<(), EngineError> {
    let Some(receiver) = job.source.receiver() else { return Ok(()) };
    let client = WalClient::of(job);
    let is_retired = |endpoint: &WalEndpoint| receiver.retired_agents.contains(&endpoint.agent);

    let stored = Roster::decode(&store.read_note(RECEIVERS_KEY).await?)?;
    let mut roster = stored.unwrap_or_else(|| Roster { disks: saved.to_vec(), ..Roster::default() });
    if roster.generation / GENERATIONS_PER_RESTORE < generation / GENERATIONS_PER_RESTORE {
        roster.restored = roster.disks.iter().map(|disk| disk.id.clone()).collect();
    }
    roster.warning = None;
    roster.avoided.clear();
    roster.format = FORMAT;
    roster.revision = REVISION;
    roster.generation = generation;
    roster.registrar = None;
    roster.scheme = receiver.scheme().to_owned();
    roster.disks.retain(|endpoint| !is_retired(endpoint));
    roster.gone_agents.retain(|agent| !receiver.retired_agents.contains(agent));

    // An absent disk can be given up by its own ID, so that its agent keeps a receiver.
    let is_given_up = |disk: &WalEndpoint| is_retired(disk) || receiver.retired_agents.contains(&disk.id);
    for absent in roster.absent.extract_if(.., |absent| is_given_up(&absent.disk)) {
        roster.gone_agents.retain(|agent| *agent != absent.disk.agent);
    }

    let previous_dir = roster.mirror_of.take();
    if let Some(files) = client.files() {
        // The disks move to a new directory once. After that, a missing file means that its disk is retired.
        roster.mirror_of = Some(files.dir.clone());
        let moved = if roster.mirror_of == previous_dir { Vec::new() } else { roster.disks.clone() };
        let retired = receiver.retired_agents.clone();
        client.roster().send_replace(roster.clone());
        client.change_files(move |files| update_files(files, &retired, &moved, disk)).await?;

        // A driver that only stops the job runs no registrar, and the next one may have another checkpoint.
        roster.set_disks(client.known_endpoints());
        roster.disks.truncate(MAX_DISKS);
        store.note(RECEIVERS_KEY, roster.encode()).await?;
    }

    // The masters have already waited for that host.
    let silent_agent = std::env::var(fencing::SILENT_AGENT).ok();
    for endpoint in roster.disks.iter().filter(|endpoint| Some(&endpoint.agent) == silent_agent.as_ref()) {
        client.suspect(endpoint).await;
    }

    client.roster().send_replace(roster);
    Ok(())
}

fn update_files(
    files: &EndpointFiles,
    retired_agents: &[String],
    moved: &[WalEndpoint],
    disk: Disk,
) -> Result<(), FileFault> {
    let present = files.read()?.unwrap_or_default();
    for endpoint in present.iter().filter(|endpoint| retired_agents.contains(&endpoint.agent)) {
        files.remove(endpoint)?;
    }
    for endpoint in moved.iter().filter(|old| present.iter().all(|new| new.id != old.id)) {
        files.write(endpoint, disk)?;
    }
    Ok(())
}

/// Returns the disks for the job's register, and so for its savepoints. If they would not fit, it returns none, and a
/// restore needs the endpoint files.
pub(crate) fn snapshot_disks(job: &Job) -> Vec<WalEndpoint> {
    let Some(_) = job.source.receiver() else { return Vec::new() };
    let endpoints = WalClient::of(job).known_endpoints();

    if endpoints.len() > MAX_DISKS { Vec::new() } else { strip_processes(job, endpoints) }
}

/// Returns the disks in a job's endpoint files, for a savepoint that lists none.
pub(crate) fn read_disk_files(job: &Job) -> Result<Vec<WalEndpoint>, FileFault> {
    let Some(files) = EndpointFiles::of(job) else { return Ok(Vec::new()) };
    Ok(strip_processes(job, files.read()?.unwrap_or_default()))
}

fn strip_processes(job: &Job, endpoints: Vec<WalEndpoint>) -> Vec<WalEndpoint> {
    let Some(receiver) = job.source.receiver() else { return Vec::new() };
    let strip = |endpoint: WalEndpoint| WalEndpoint {
        dir: endpoint.dir.or_else(|| Some(receiver.wal_dir(&endpoint.agent)?.join(&job.name))),
        id: endpoint.id,
        agent: endpoint.agent,
        agent_address: endpoint.agent_address,
        ..WalEndpoint::default()
    };
    endpoints.into_iter().map(strip).collect()
}

/// Returns a note for the job's status if a receiver has stopped for good.
pub(crate) fn describe_stopped_receiver(job: &Job) -> Option<String> {
    job.source.receiver()?;
    let client = WalClient::of(job);
    let roster = client.roster().borrow();

    roster.disks.iter().find_map(|disk| {
        Some(format!("the receiver on agent {} has stopped: {}", disk.agent, disk.error.as_ref()?))
    })
}

/// Returns the warning about records that are missing or lack a replica.
pub(crate) fn find_wal_warning(job: &Job) -> Option<String> {
    job.source.receiver()?;
    WalClient::of(job).roster().borrow().warning.clone()
}

/// Where a job needs executors: on every agent with WALs, because no other process can read its disk.
pub(crate) struct DiskPlacement {
    disks: Vec<WalEndpoint>,
    retired_agents: Vec<String>,
    count: u32,
    /// Number of executors that run only until they have handed over their WALs.
    leaving: u32,
}

impl DiskPlacement {
    /// Returns `None` for a job without receivers.
    pub(crate) fn of(job: &Job) -> Option<Self> {
        let receiver = job.source.receiver()?;
        let disks = WalClient::of(job).known_endpoints();

        Some(Self::new(disks, receiver.retired_agents.clone(), job.count_standing_executors()))
    }

    pub(crate) fn new(disks: Vec<WalEndpoint>, retired_agents: Vec<String>, count: u32) -> Self {
        Self { disks, retired_agents, count, leaving: 0 }
    }

    /// Launches no executor on the agent.
    pub(crate) fn exclude(&mut self, agent: &str) {
        self.retired_agents.push(agent.to_owned());
    }

    /// Starts replacements for the agent's `executors` while these still run.
    pub(crate) fn replace(&mut self, agent: &str, executors: u32) {
        self.disks.retain(|disk| disk.agent != agent);
        self.leaving += executors;
        self.exclude(agent);
    }

    pub(crate) fn find_zone(&self, agent: &str) -> Option<&String> {
        self.disks.iter().find(|disk| disk.agent == agent)?.zone.as_ref()
    }

    pub(crate) fn desired_executors(&self) -> u32 {
        self.count.max(u32::try_from(self.disks.len()).unwrap_or(u32::MAX)).saturating_add(self.leaving)
    }

    /// Returns whether the offer's agent may get an executor, beside `running` others. Beyond `executors.count` it must
    /// have a disk, or one dead host would spread the job over the whole cluster.
    pub(crate) fn accepts(&self, offer: &v1::Offer, running: u32) -> bool {
        if self.retired_agents.iter().any(|agent| agent == agent_id(offer)) {
            return false;
        }

        self.count_unbound(running) > 0 || self.has_disk(offer)
    }

    /// Returns how many more executors, beside `running` others, may start on agents without a disk.
    pub(crate) fn count_unbound(&self, running: u32) -> u32 {
        // The disk of an older release, or of an unreadable file, may be on an agent with any ID.
        let has_unlocated = self.disks.iter().any(|disk| disk.agent_address.is_none());

        if has_unlocated { u32::MAX } else { (self.count + self.leaving).saturating_sub(running) }
    }

    /// Returns the agents that had the disks when these were last seen.
    pub(crate) fn disk_agents(&self) -> impl Iterator<Item = &str> {
        self.disks.iter().map(|disk| disk.agent.as_str())
    }

    pub(crate) fn retired_agents(&self) -> impl Iterator<Item = &str> {
        self.retired_agents.iter().map(String::as_str)
    }

    pub(crate) fn has_disk(&self, offer: &v1::Offer) -> bool {
        self.disks.iter().any(|disk| disk.is_on(agent_id(offer), agent_address(offer)))
    }
}

fn agent_id(offer: &v1::Offer) -> &str {
    offer.agent_id.as_ref().map_or("", |id| id.value())
}

fn agent_address(offer: &v1::Offer) -> Option<SocketAddr> {
    let address = offer.url.as_ref()?.address.as_ref()?;
    Some(SocketAddr::new(address.ip().parse().ok()?, u16::try_from(address.port()).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_executors_run_only_on_agents_with_disks() {
        let offer = |agent: &str, port| {
            let address = v1::Address { hostname: None, ip: Some("192.0.2.1".into()), port: Some(port) };
            v1::Offer {
                agent_id: Some(v1::AgentId { value: Some(agent.into()) }),
                url: Some(v1::Url { address: Some(address), ..v1::Url::default() }),
                ..v1::Offer::default()
            }
        };
        let agent_address = "192.0.2.1:1".parse().ok();
        let disks = vec![WalEndpoint { agent: "holder".into(), agent_address, ..WalEndpoint::default() }];
        let placement = DiskPlacement::new(disks, vec!["retired".into()], 2);

        assert!(placement.accepts(&offer("other", 2), 1));
        assert!(!placement.accepts(&offer("other", 2), 2));
        assert!(placement.accepts(&offer("holder", 2), 2));
        assert!(placement.accepts(&offer("wiped", 1), 2));
        assert!(!placement.accepts(&offer("retired", 3), 0));
    }
}
