//! Looks up whether this cluster can honor a YARN queue and Kubernetes' node selectors.
//!
//! Such settings are often left over from another cluster. Translated without a check, they would get the application
//! rejected, or leave it without executors.

use std::collections::BTreeMap;

use anyhow::Context;
use serde::Deserialize;
use serde_json::json;
use tepui_http::auth::{CAN_I_PATH, Permission};
use tepui_sdk::v1;

use super::properties::Properties;
use crate::api;
use crate::args::ClientArgs;

pub(super) const QUEUE: &str = "spark.yarn.queue";
/// The prefixes of the selectors that apply to executors.
pub(super) const NODE_SELECTORS: [&str; 2] =
    ["spark.kubernetes.executor.node.selector.", "spark.kubernetes.node.selector."];

/// The text attributes of an agent.
pub(super) type Attributes = BTreeMap<String, String>;

#[derive(Debug, Default)]
pub(super) struct ClusterFacts {
    /// Why the queue's role cannot be used.
    pub(super) queue_refusal: Option<String>,
    /// Empty unless there are node selectors.
    pub(super) agents: Vec<Attributes>,
}

impl ClusterFacts {
    /// Contacts the masters only if the settings have a queue or a node selector.
    pub(super) async fn fetch(client: &ClientArgs, settings: &Properties) -> anyhow::Result<Self> {
        let mut facts = Self::default();
        if let Some(role) = settings.get(QUEUE).and_then(to_role) {
            let checked = Box::pin(find_refusal(client, &role)).await;
            facts.queue_refusal = checked.with_context(|| format!("check the role {role} for the queue"))?;
        }

        if settings.iter().any(|(key, _)| strip_selector(key).is_some()) {
            let client = client.client()?;
            let listed =
                Box::pin(client.get_agents()).await.context("list the agents for the node selectors")?;
            let connected = listed.agents.iter().filter_map(|agent| agent.agent_info.as_ref());
            facts.agents = connected.chain(&listed.recovered_agents).map(list_attributes).collect();
        }
        Ok(facts)
    }
}

/// Returns the role for a queue: `root.a.b` becomes `a/b`. YARN's default queue has none.
pub(crate) fn to_role(queue: &str) -> Option<String> {
    let queue = queue.trim();
    let path = queue.strip_prefix("root.").unwrap_or(queue);
    (!matches!(path, "" | "default")).then(|| path.replace('.', "/"))
}

/// Returns the node label that a setting selects executors' hosts by.
pub(super) fn strip_selector(key: &str) -> Option<&str> {
    NODE_SELECTORS.iter().find_map(|prefix| key.strip_prefix(prefix))
}

/// The response of `/flags`.
#[derive(Default, Deserialize)]
struct MasterFlags {
    flags: RoleFlags,
}

#[derive(Default, Deserialize)]
struct RoleFlags {
    roles: Option<String>,
}

/// Returns why this client cannot use a role.
///
/// Masters that do not respond are an error, so that the role does not depend on chance.
pub(crate) async fn find_refusal(client: &ClientArgs, role: &str) -> anyhow::Result<Option<String>> {
    if let Err(error) = tepui_proto::role::validate(role) {
        return Ok(Some(format!("{role:?} is not a valid role: {error}")));
    }

    let query = json!({"action": "register_frameworks", "object": role, "role": role});
    let permission: Permission = api::post(client, CAN_I_PATH, &query).await?;
    if !permission.allowed {
        return Ok(Some(format!("you may not use the role {role}; `tepui auth whoami` lists your roles")));
    }

    // A submitter may not read the flags. Without them, the masters reject a role that is not listed.
    let MasterFlags { flags } = api::get(client, "/flags").await.unwrap_or_default();
    let listed = flags.roles.unwrap_or_default();
    let is_listed = listed.is_empty() || listed.split(',').any(|name| name == role);
    Ok((!is_listed).then(|| format!("the masters' --roles does not list {role}")))
}

fn list_attributes(agent: &v1::AgentInfo) -> Attributes {
    let to_pair = |attribute: &v1::Attribute| {
        Some((attribute.name().to_owned(), attribute.text.as_ref()?.value().to_owned()))
    };
    agent.attributes.iter().filter_map(to_pair).collect()
}
