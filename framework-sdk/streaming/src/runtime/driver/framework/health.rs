//! Says why a job's executors are missing or cannot work.

use std::collections::BTreeMap;
use std::time::Duration;

use super::FrameworkScheduler;
use crate::runtime::batch::SlotFailure;
use crate::runtime::driver::pool::PoolHealth;
use crate::runtime::driver::receivers::ReceiverAgents;
use crate::storage::shared_dirs;

/// How long executors may be unplaced before the shortage is reported.
pub(super) const SHORTAGE_REPORT_DELAY: Duration = Duration::from_secs(5);
/// Maximum number of agents listed in a message about missing shared directories.
const MAX_LISTED_AGENTS: usize = 3;

impl FrameworkScheduler {
    pub(super) fn pool_health(&self, now_ms: u64) -> PoolHealth {
        if let Some(dir) = self.lost_dir {
            let dir = dir.describe(&self.job);
            return Err(SlotFailure::transient(format!(
                "{dir} was replaced or emptied after this driver started"
            )));
        }

        let unshared: BTreeMap<_, _> =
            self.fleet.unshared_agents().chain(self.extra.unshared_agents()).collect();
        let count = unshared.len();
        if count == 0 {
            let has_executors = !self.connected.executors().is_empty();
            let fault = self.receivers.as_ref().and_then(ReceiverAgents::describe_fault);
            return Ok(fault.or(if has_executors { self.shortage() } else { self.describe_unresponsive() }));
        }

        let named: Vec<String> = unshared
            .iter()
            .take(MAX_LISTED_AGENTS)
            .map(|(agent, dir)| format!("{} on agent {agent}", dir.describe(&self.job)))
            .collect();
        let more = if count > MAX_LISTED_AGENTS {
            format!(" and {} more", count - MAX_LISTED_AGENTS)
        } else {
            String::new()
        };
        let remedy = unshared.values().next().map_or("", |dir| dir.remedy());
        let text = format!(
            "executors did not find the driver's directories, which all agents must share: {}{more}; {remedy}",
            named.join(", ")
        );

        if self.fleet.has_no_usable_agent(now_ms) { Err(SlotFailure::fatal(text)) } else { Ok(Some(text)) }
    }

    /// Says why a new job does not run its first batch yet. Until then, its paths can still be changed freely.
    pub(super) fn describe_hold(&self, now_ms: u64) -> Option<String> {
        if !self.fleet.awaits_sharing() {
            return None;
        }
        if self.fleet.unshared_agents().len() > 0 {
            return self.pool_health(now_ms).unwrap_or_else(|failure| Some(failure.message));
        }

        let dirs: Vec<_> =
            shared_dirs::list_shared(&self.job).iter().map(|dir| dir.describe(&self.job)).collect();
        (!dirs.is_empty())
            .then(|| format!("no other agent has confirmed yet that it shares {}", dirs.join(" and ")))
    }

    /// Agents that lack a directory get no executor, which must not be reported as a lack of resources.
    pub(super) fn describe_missing_receivers(&self, now_ms: u64) -> Option<String> {
        match self.pool_health(now_ms) {
            Ok(warning) => self.describe_hold(now_ms).or(warning).or_else(|| self.shortage()),
            Err(failure) => Some(failure.message),
        }
    }

    /// Describes the executor shortage, if no offer has fit the missing executors for a while.
    fn shortage(&self) -> Option<String> {
        if self.shortage_since?.elapsed() < SHORTAGE_REPORT_DELAY {
            return None;
        }

        let running = self.connected.executors().len();
        let wanted = self.fleet.configured();
        let unfit = self.fleet.describe_unfit(self.now_ms()).map(str::to_owned);
        if let Some(cause) = self.describe_unresponsive().or(unfit) {
            return Some(format!("{running} of {wanted} executors run: {cause}"));
        }

        let agent = if self.job.source.has_receivers() { "no other agent" } else { "no agent" };
        let (cpus, mem_mib) = self.job.find_standing_reservation();
        let size = if cpus < self.job.executors.cpus {
            format!("{cpus} CPUs and {mem_mib} MiB")
        } else {
            "`executors.cpus` and `executors.mem`".to_owned()
        };
        Some(format!("{running} of {wanted} executors run: {agent} offers {size}"))
    }

    /// Names the hosts on which executors have stopped working. More resources would not bring those back.
    fn describe_unresponsive(&self) -> Option<String> {
        let describe = |agent: &str| match self.hosts.get(agent) {
            Some(ip) => format!("{ip} (agent {agent})"),
            None => {
                let host = self.receivers.as_ref().and_then(|receivers| receivers.describe_host(agent));
                host.unwrap_or_else(|| format!("agent {agent}"))
            }
        };

        let agents = self.fleet.list_unresponsive_agents(self.now_ms());
        let hosts = Vec::from_iter(agents.into_iter().take(MAX_LISTED_AGENTS).map(describe)).join(", ");
        (!hosts.is_empty()).then(|| {
            format!(
                "the executor on {hosts} is silent or stuck; check that host's power, links, ports and disk"
            )
        })
    }
}
