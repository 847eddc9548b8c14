//! View of the CPU-, memory- and GPU-hours of each role.

use tepui_proto::role::is_strict_subrole;
use tepui_scheduler_core::registry::SHARING_LEVEL;
use tepui_views::roles::{RoleUsage, RoleUsagePage};

use super::ViewResult;
use super::scope::Scope;

const SECONDS_PER_HOUR: f64 = 3600.0;
const MIB_PER_GIB: f64 = 1024.0;

pub(super) fn list(scope: &Scope) -> ViewResult<RoleUsagePage> {
    let registry = &scope.registry;
    let query = &scope.query;
    let is_selected = |role: &str| {
        query.get("role").is_none_or(|wanted| role == wanted || is_strict_subrole(role, wanted))
            && query.matches(&[role])
            && scope.sees_role(role)
    };

    let rows = registry.list_usage().filter(|record| is_selected(&record.role)).map(|record| RoleUsage {
        role: record.role.clone(),
        cpu_hours: record.cpu_seconds / SECONDS_PER_HOUR,
        mem_gib_hours: record.mem_mib_seconds / MIB_PER_GIB / SECONDS_PER_HOUR,
        gpu_hours: record.gpu_seconds / SECONDS_PER_HOUR,
        since_ms: record.since_wall_ms,
    });
    let page = query.sort_and_page(&rows.collect::<Vec<_>>())?;

    let is_counted = registry.feature_level >= SHARING_LEVEL;
    Ok(RoleUsagePage { page, counted: is_counted, as_of_ms: registry.wall_ms })
}
