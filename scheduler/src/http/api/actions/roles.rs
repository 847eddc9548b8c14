//! Partial changes of a role's quota or policy.
//!
//! The operator calls replace the whole setting. The leader reads and replaces it for one request at a time, so that
//! simultaneous changes of different parts all take effect.

use serde_json::{Map, Value, json};
use tepui_http::HttpError;
use tepui_proto::tepui::operator::RolePolicy;
use tepui_proto::v1::quota::QuotaConfig;
use tepui_proto::v1::value::Scalar;
use tepui_scheduler_core::{OperatorCall, Registry};
use tepui_views::actions::QuotaChanges;

use crate::http::middleware::unknown::refuse_value;
use crate::view::settings::quota_status;

const POLICY_KEYS: [&str; 7] = [
    "preemptible",
    "shared_routes",
    "max_drivers",
    "max_register_bytes",
    "max_artifacts",
    "max_artifact_bytes",
    "max_checkpoint_bytes",
];

pub(super) fn change_quota(registry: &Registry, role: &str, changes: &QuotaChanges) -> OperatorCall {
    let current = quota_status(registry).configs.into_iter().find(|config| config.role() == role);
    let mut config = QuotaConfig { role: Some(role.to_owned()), ..current.unwrap_or_default() };

    for (amounts, changes) in
        [(&mut config.guarantees, &changes.guarantees), (&mut config.limits, &changes.limits)]
    {
        for (name, amount) in changes {
            if amount.is_some() {
                amounts.insert(name.clone(), Scalar { value: *amount });
            } else {
                amounts.remove(name);
            }
        }
    }
    OperatorCall::UpdateQuota { force: changes.force, configs: vec![config] }
}

/// A null in `changes` selects the default.
pub(super) fn change_policy(
    registry: &Registry,
    role: &str,
    changes: &Map<String, Value>,
) -> Result<OperatorCall, HttpError> {
    let current = registry.role_policy(role).cloned().unwrap_or_default();
    let mut policy = json!(RolePolicy { role: Some(role.to_owned()), ..current });
    for (key, value) in changes {
        if !POLICY_KEYS.contains(&key.as_str()) {
            return Err(refuse_value("policy", key, &POLICY_KEYS));
        }
        policy[key] = value.clone();
    }

    let policy = serde_json::from_value(policy);
    policy
        .map(OperatorCall::SetRolePolicy)
        .map_err(|error| HttpError::bad_request(format!("invalid policy: {error}")))
}
