//! View of what a client checks before it submits a job: the limits of agents, and whether its DNS name is free.

use tepui_jobs_status::needs::AgentLimit;
use tepui_views::agents::Support;

use super::scope::Scope;
use crate::dns;

pub(super) fn describe(scope: &Scope) -> Support {
    let Scope { registry, query, .. } = scope;
    let limits = registry
        .agents
        .iter()
        .filter_map(|(id, agent)| Some((id.as_str().to_owned(), AgentLimit::from_version(&agent.version)?)));

    let is_name_taken = match (query.get("role"), query.get("id")) {
        (Some(role), Some(service)) if scope.sees_role(role) => {
            let holder = dns::find_holder(registry, role, service);
            Some(holder.is_some_and(|holder| Some(holder) != query.get("parent")))
        }
        _ => None,
    };
    Support { agent_limits: limits.collect(), name_taken: is_name_taken }
}
