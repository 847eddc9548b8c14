//! JSON model of the legacy `/roles` endpoint.

use std::collections::BTreeMap;

use serde::Serialize;
use tepui_scheduler_core::authorization::Action;

use super::records::ResourceSummary;
use crate::view;
use crate::view::read_view::ReadView;

#[derive(Serialize)]
pub(super) struct Roles {
    roles: Vec<Role>,
}

#[derive(Serialize)]
struct Role {
    name: String,
    weight: f64,
    frameworks: Vec<String>,
    /// Allocated plus offered resources.
    resources: ResourceSummary,
    allocated: ResourceSummary,
    offered: ResourceSummary,
    reserved: ResourceSummary,
    quota: Quota,
}

/// A role's quota. It is present with empty amounts if no quota is set, so that UIs need no presence check.
#[derive(Serialize)]
struct Quota {
    role: String,
    guarantee: BTreeMap<String, f64>,
    limit: BTreeMap<String, f64>,
    consumed: ResourceSummary,
}

/// Returns all roles, including the ancestors of known roles.
pub(super) fn roles(view: &ReadView) -> Roles {
    let roles = view::roles::roles(&view.registry, view.local.as_deref());
    let visible = roles.into_iter().filter(|(name, _)| view.shows(Action::ViewRoles, Some(name)));
    let entries = visible.map(|(name, role)| Role {
        quota: quota(view, &name, &role),
        name,
        weight: role.weight,
        frameworks: role.frameworks.iter().map(|id| id.as_str().to_owned()).collect(),
        resources: ResourceSummary::of(role.allocated.iter().chain(&role.offered)),
        allocated: ResourceSummary::of(&role.allocated),
        offered: ResourceSummary::of(&role.offered),
        reserved: ResourceSummary::of(&role.reserved),
    });
    Roles { roles: entries.collect() }
}

fn quota(view: &ReadView, name: &str, role: &view::roles::RoleUsage) -> Quota {
    let config = view.registry.quotas.get(name);
    Quota {
        role: name.to_owned(),
        guarantee: config.map(|config| view::settings::to_floats(&config.guarantees)).unwrap_or_default(),
        limit: config.map(|config| view::settings::to_floats(&config.limits)).unwrap_or_default(),
        consumed: ResourceSummary::of(role.consumed()),
    }
}
