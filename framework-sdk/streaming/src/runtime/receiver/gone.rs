//! Retirement of the disks whose agents an operator has marked gone.
//!
//! No update reports that for an agent without tasks, or to a later driver. So the driver reconciles a task that does
//! not exist on each agent whose disk is unreachable, and the master responds with the state of the agent.

use tepui_sdk::v1;
use tracing::warn;

use crate::language::job::Job;
use crate::storage::FileFault;
use crate::storage::wal::client::WalClient;
use crate::storage::wal::roster::{Absence, Roster};

/// Maximum number of gone agents that the roster remembers and the status names.
const MAX_GONE_AGENTS: usize = 5;

fn probe_id(agent: &str) -> v1::TaskId {
    v1::TaskId { value: Some(format!("disk-probe.{agent}")) }
}

fn build_probe(agent: &str) -> (v1::TaskId, Option<v1::AgentId>) {
    (probe_id(agent), Some(v1::AgentId { value: Some(agent.to_owned()) }))
}

/// Returns the tasks to reconcile: one for each unreachable disk, and for each disk of a backup that is missing.
pub(crate) fn list_agent_probes(job: &Job) -> Vec<(v1::TaskId, Option<v1::AgentId>)> {
    let Some(_) = job.source.receiver() else { return Vec::new() };
    let client = WalClient::of(job);
    let roster = client.roster().borrow();

    let mut probes = Vec::new();
    for disk in &roster.disks {
        // The disk of an unreadable endpoint file has neither, and its agent is unknown.
        let is_known = !disk.address.is_empty() || disk.dir.is_some();
        if is_known && !roster.live.contains(&disk.address) {
            probes.push(build_probe(&disk.agent));
        }
    }
    for disk in roster.missing_disks().filter(|disk| roster.restored.contains(&disk.id)) {
        probes.push(build_probe(&disk.agent));
    }
    probes
}

/// Returns whether an update is the response to a probe.
pub(crate) fn is_agent_probe(status: &v1::TaskStatus) -> bool {
    status.agent_id.as_ref().is_some_and(|agent| status.task_id == Some(probe_id(agent.value())))
}

/// Handles the response to a probe: retires the agent's disks if it is marked gone.
pub(crate) fn on_agent_probe(job: &Job, status: &v1::TaskStatus) {
    let Some(_) = job.source.receiver() else { return };
    let Some(agent) = status.agent_id.as_ref().map(v1::AgentId::value) else { return };

    WalClient::of(job).custody().unknown_agents.send_modify(|unknown| {
        if status.state() == v1::TaskState::TaskUnknown {
            unknown.insert(agent.to_owned());
        } else {
            unknown.remove(agent);
        }
    });
    if status.state() != v1::TaskState::TaskGoneByOperator {
        return;
    }

    WalClient::of(job).roster().send_modify(|roster| {
        // A wiped host at the same address has replaced the disk before its agent was marked gone.
        let absent_before = roster.absent.len();
        roster
            .absent
            .retain(|absent| absent.disk.agent != agent || !roster.restored.contains(&absent.disk.id));

        // The disk may have returned under a new agent ID.
        if roster.absent.len() == absent_before && roster.disks.iter().all(|disk| disk.agent != agent) {
            return;
        }

        warn!(agent, "the agent is marked gone; retiring its WAL disk");
        roster.gone_agents.retain(|known| known != agent);
        roster.gone_agents.insert(0, agent.to_owned());
        roster.gone_agents.truncate(MAX_GONE_AGENTS);
        for disk in std::mem::take(&mut roster.disks) {
            if !roster.is_gone(&disk) {
                roster.disks.push(disk);
            } else if !roster.restored.contains(&disk.id) {
                roster.record_absence(disk, Absence::Gone);
            }
        }
    });
}

/// Removes the endpoint files of gone agents. `stored` must be in the register, so that a crash cannot hide a loss.
pub(super) async fn remove_gone_files(client: &WalClient, stored: &Roster) -> Result<(), FileFault> {
    if stored.gone_agents.is_empty() {
        return Ok(());
    }

    let stored = stored.clone();
    let removal = client.change_files(move |files| {
        let disks = files.read()?.unwrap_or_default();
        disks.iter().filter(|disk| stored.is_gone(disk)).try_for_each(|disk| files.remove(disk))
    });
    removal.await
}

/// Returns a note for the job's status if disks were retired, until all that they held is known to be on others.
pub(crate) fn describe_gone_agents(job: &Job) -> Option<String> {
    job.source.receiver()?;
    let agents = WalClient::of(job).roster().borrow().gone_agents.join(", ");

    (!agents.is_empty()).then(|| {
        format!(
            "any unprocessed records that only agents marked gone held are lost: {agents}; \
             list them in `source.retired_agents` to dismiss this note"
        )
    })
}
