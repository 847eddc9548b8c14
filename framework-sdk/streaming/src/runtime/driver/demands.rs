//! The demands of a job's driver, and the labels of its executors. Pure, with time passed as an argument.
//!
//! The masters may evict other tasks for a demand, so it names every agent that the driver would refuse. Spreading is
//! only a preference, and is not stated.

use std::collections::BTreeSet;

use tepui_sdk::scheduler::{Demand, MAX_DEMANDS, TaskTraits, Workload};
use tepui_sdk::v1;

use super::fleet::Fleet;
use super::resources;
use crate::language::job::Job;
use crate::runtime::receiver::DiskPlacement;

/// Returns the demands for the missing executors. A job with receivers has a `placement`.
pub(super) fn list(now_ms: u64, job: &Job, fleet: &Fleet, placement: Option<&DiskPlacement>) -> Vec<Demand> {
    let missing = fleet.missing(now_ms);
    // A spare executor may turn out to be needless, so it evicts no task.
    if missing == 0 || fleet.wants_spare() {
        return Vec::new();
    }

    let (cpus, mem_mib) = job.find_standing_reservation();
    let resources = resources::scalars(cpus, mem_mib);
    let demand = |name: String, count| Demand::new(name, resources.clone(), count).service();
    let mut refused = fleet.known_agents();
    let Some(placement) = placement else {
        refused.retain(|agent| !fleet.may_launch_on(now_ms, agent));
        return vec![demand(name_for_any_agent(job), missing).excluding(refused)];
    };

    // Only one receiver can use an agent's disk.
    refused.retain(|agent| !fleet.may_launch_on(now_ms, agent) || fleet.count_on_agent(agent) > 0);
    refused.extend(placement.retired_agents());
    let unbound = missing.min(placement.count_unbound(fleet.desired() - missing));

    let disk_agents: BTreeSet<&str> =
        placement.disk_agents().filter(|agent| !refused.contains(agent)).collect();
    let pinned: Vec<&str> = disk_agents.into_iter().take((missing - unbound) as usize).collect();

    let mut demands = Vec::new();
    if unbound > 0 {
        let excluded: BTreeSet<&str> = refused.iter().chain(&pinned).copied().collect();
        demands.push(demand(name_for_any_agent(job), unbound).max_per_agent(1).excluding(excluded));
    }
    for agent in pinned {
        demands.push(demand(format!("{}-executor-on-{agent}", job.name), 1).on_agent(agent));
    }
    demands.truncate(MAX_DEMANDS);
    demands
}

/// Returns the traits of an executor that is launched on `offer`. Only one receiver can use an agent's disk.
pub(super) fn describe_executor(job: &Job, offer: &v1::Offer) -> TaskTraits {
    let mut traits = TaskTraits::new(Workload::Service);
    traits.movable = true;
    traits.one_per_agent = job.source.has_receivers();
    traits.demand = Some(offer.tepui_demand.clone().unwrap_or_else(|| name_for_any_agent(job)));
    traits
}

/// Returns the traits of an extra executor. The job runs without it, so it yields to work that has a claim to its room.
pub(super) fn describe_extra_executor() -> TaskTraits {
    let mut traits = TaskTraits::new(Workload::Batch);
    traits.preemptible = true;
    traits
}

fn name_for_any_agent(job: &Job) -> String {
    format!("{}-executors", job.name)
}

#[cfg(test)]
mod tests {
    use v1::TaskState;

    use super::*;
    use crate::storage::wal::endpoint::WalEndpoint;

    fn job() -> Job {
        Job::from_toml_str("name = 'job'\nsource.kind = 'generator'\nsink.kind = 'stdout'").unwrap()
    }

    fn demand(name: &str, count: u32) -> Demand {
        let (cpus, mem_mib) = job().find_standing_reservation();
        Demand::new(name, resources::scalars(cpus, mem_mib), count).service()
    }

    #[test]
    fn missing_executors_are_demanded_anywhere_but_on_a_silent_agent() {
        let mut fleet = Fleet::new("job", 2, 3).with_silent_agent(Some("a1".into()));
        fleet.on_status(0, "job-x1-1", Some("a1".into()), TaskState::TaskRunning);
        fleet.on_status(0, "job-x1-2", Some("a2".into()), TaskState::TaskRunning);
        assert_eq!(list(0, &job(), &fleet, None), [demand("job-executors", 2).excluding(["a1"])]);

        fleet.launch(0, Some("a2".into()));
        fleet.launch(0, Some("a2".into()));
        assert_eq!(list(0, &job(), &fleet, None), []);
    }

    #[test]
    fn receivers_need_agents_of_their_own_and_extra_ones_the_agent_of_their_disk() {
        let agent_address = "192.0.2.1:1".parse().ok();
        let disk = |agent: &str| WalEndpoint { agent: agent.into(), agent_address, ..WalEndpoint::default() };
        let placement = DiskPlacement::new(["a1", "a2"].map(disk).to_vec(), vec!["old".into()], 2);
        let mut fleet = Fleet::new("job", 1, 2);
        fleet.launch(0, Some("a1".into()));
        let anywhere = demand("job-executors", 1).max_per_agent(1).excluding(["a1", "old"]);
        assert_eq!(list(0, &job(), &fleet, Some(&placement)), [anywhere]);

        let placement = DiskPlacement::new(["a1", "a2", "a3"].map(disk).to_vec(), Vec::new(), 2);
        fleet.launch(0, Some("a3".into()));
        fleet.set_desired(placement.desired_executors());
        assert_eq!(
            list(0, &job(), &fleet, Some(&placement)),
            [demand("job-executor-on-a2", 1).on_agent("a2")]
        );
    }
}
