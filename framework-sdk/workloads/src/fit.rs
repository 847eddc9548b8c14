//! Checks of resource requests: a malformed one is rejected, and one that fits no present agent gets a warning.

use std::time::Duration;

use tepui_jobs_core::spec::Constraint;
use tepui_proto::resources::{Resources, ValueKind};
use tepui_sdk::operator::Client;
use tepui_sdk::v1;

use crate::error::{Result, WorkloadError};
use crate::text::format_resources;

pub(crate) const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Parses resources, and rejects a standard resource whose value has a type that agents do not offer.
pub fn parse_request(text: &str) -> Result<Resources> {
    let resources = Resources::parse(text).map_err(|error| WorkloadError::invalid(error.to_string()))?;
    for (identity, amount) in resources.iter() {
        let name = identity.name();
        let expected = match (name, identity.kind()) {
            ("ports", ValueKind::Scalar | ValueKind::Set) => {
                "a range of port numbers, such as 'ports:[31000-31000]'"
            }
            ("cpus" | "mem" | "disk" | "gpus", ValueKind::Ranges | ValueKind::Set) => "a number",
            _ => continue,
        };
        return Err(WorkloadError::invalid(format!("'{name}:{amount}' is not {expected}")));
    }
    Ok(resources)
}

/// Returns a warning if no agent could hold `wanted` even when idle. The work is already queued, so a failed lookup is
/// no error.
pub async fn check(client: &Client, subject: &str, wanted: &Resources, role: &str) -> Option<String> {
    let agents = tokio::time::timeout(LOOKUP_TIMEOUT, Box::pin(client.get_agents())).await.ok()?.ok()?;
    check_agents(&agents, subject, wanted, role, &[])
}

/// Like [`check`], for agents that have been listed.
pub(crate) fn check_agents(
    agents: &v1::master::response::GetAgents,
    subject: &str,
    wanted: &Resources,
    role: &str,
    constraints: &[Constraint],
) -> Option<String> {
    let obstacle = find_obstacle(agents, wanted, role, constraints)?;
    Some(format!("{obstacle}; {subject} waits until an agent fits"))
}

fn find_obstacle(
    agents: &v1::master::response::GetAgents,
    wanted: &Resources,
    role: &str,
    constraints: &[Constraint],
) -> Option<String> {
    let registered = agents.agents.iter().filter(|agent| !agent.deactivated());
    let registered =
        registered.filter_map(|agent| Some((agent.agent_info.as_ref()?, &agent.total_resources)));
    let mut agents: Vec<_> =
        registered.chain(agents.recovered_agents.iter().map(|info| (info, &info.resources))).collect();
    if agents.is_empty() {
        return Some("`tepui agents` lists no active agent".to_owned());
    }

    agents.retain(|(info, _)| constraints.iter().all(|rule| rule.matches(info.hostname(), &info.attributes)));
    if agents.is_empty() {
        return Some("no active agent matches the constraints".to_owned());
    }

    let mut totals = Vec::new();
    for (_, total) in agents {
        let total = Resources::from_proto(total).ok()?.allocatable_to(role);
        totals.push(to_plain_amounts(&total.filter(|identity| !identity.is_revocable())));
    }
    let wanted = to_plain_amounts(wanted);
    let fits = |wanted: &Resources| totals.iter().any(|total| total.contains(wanted));
    if fits(&wanted) {
        return None;
    }

    let subject = if constraints.is_empty() { "no agent" } else { "no agent that matches the constraints" };
    for name in wanted.names() {
        let select = |resources: &Resources| resources.filter(|identity| identity.name() == name);
        if !fits(&select(&wanted)) {
            let largest = totals.iter().max_by_key(|total| total.scalar(name))?;
            let wanted = format_resources(&select(&wanted));
            let largest = select(largest);
            let hint = if largest.is_empty() {
                String::new()
            } else {
                format!(" (the largest has {})", format_resources(&largest))
            };
            return Some(format!("{subject} has {wanted} for role {role}{hint}"));
        }
    }
    Some(format!("{subject} has all of {} for role {role}", format_resources(&wanted)))
}

/// Returns the same amounts without static reservations either, since a request is met from any of its role's.
fn to_plain_amounts(resources: &Resources) -> Resources {
    let mut plain = strip_reservations(resources).to_proto();
    for resource in &mut plain {
        resource.reservations.clear();
    }
    Resources::from_proto(&plain).unwrap_or_default()
}

/// Returns the same amounts without dynamic reservations and volumes.
pub fn strip_reservations(resources: &Resources) -> Resources {
    let plain: Vec<_> = resources.to_proto().iter().map(tepui_proto::resources::base).collect();
    Resources::from_proto(&plain).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_fits_into_the_reservations_of_its_own_role_only() {
        let agent = v1::master::response::get_agents::Agent {
            agent_info: Some(v1::AgentInfo::default()),
            total_resources: Resources::parse("cpus:1;cpus(b):4").unwrap().to_proto(),
            ..Default::default()
        };
        let agents = v1::master::response::GetAgents { agents: vec![agent], ..Default::default() };
        let check = |text, role| find_obstacle(&agents, &Resources::parse(text).unwrap(), role, &[]);

        assert_eq!(check("cpus:5", "b"), None);
        assert_eq!(check("cpus:6", "b").unwrap(), "no agent has cpus:6 for role b (the largest has cpus:5)");
        assert_eq!(check("cpus:2", "a").unwrap(), "no agent has cpus:2 for role a (the largest has cpus:1)");
    }
}
