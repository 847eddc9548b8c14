//! View of what a client checks before it submits a job: the limits of agents, and whether its DNS name is free.

use serde_json::{Map, Value, json};
use tepui_jobs_status::needs::AgentLimit;

use super::ViewResult;
use super::scope::Scope;
use crate::dns;

pub(super) fn describe(scope: &Scope) -> ViewResult {
    let Scope { registry, query, .. } = scope;
    let limits = registry.agents.iter().filter_map(|(id, agent)| {
        Some((id.as_str().to_owned(), json!(AgentLimit::from_version(&agent.version)?)))
    });
    let limits: Map<String, Value> = limits.collect();

    let is_name_taken = match (query.get("role"), query.get("id")) {
        (Some(role), Some(service)) if scope.sees_role(role) => {
            let holder = dns::find_holder(registry, role, service);
            Some(holder.is_some_and(|holder| Some(holder) != query.get("parent")))
        }
        _ => None,
    };
    Ok(json!({"agent_limits": limits, "name_taken": is_name_taken}))
}
