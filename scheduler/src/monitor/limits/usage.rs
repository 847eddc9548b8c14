//! Measures what counts against each bound. What a write at the bound would evict does not count.

use std::collections::{BTreeMap, BTreeSet};

use tepui_jobs_status::limits::{DEFINITION_LIMIT_PERCENT, MAX_JOBS, MAX_JOBS_WITH_EXPIRING};
use tepui_proto::job_driver;
use tepui_proto::registers::{MAX_SCOPE_BYTES, SHARED_SCOPE_BYTES};
use tepui_proto::stream_status::MAX_SOURCE_FILES;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{
    DriverRecord, MAX_DRIVERS, MAX_HOSTS, MAX_REGISTER_BYTES, MAX_REGISTERS, MAX_SECRETS, MAX_TOKENS,
    MAX_TOTAL_SECRET_BYTES, MAX_USERS,
};

use super::bounds::{self, Bound};
use crate::monitor::detect::Inputs;
use crate::monitor::object::{Right, Subject};
use crate::monitor::{Monitor, streams};
use crate::security_admin::users::list_forgettable;

/// The register of a stream's `table` sink.
const TABLE_KEY: &str = "output";

/// How much of a bound one object takes.
pub(super) struct Usage {
    pub(super) bound: &'static Bound,
    pub(super) subject: Subject,
    pub(super) used: u64,
    pub(super) limit: u64,
}

impl Usage {
    pub(super) fn new(bound: &'static Bound, subject: &Subject, used: u64, limit: u64) -> Self {
        Self { bound, subject: subject.clone(), used, limit }
    }

    pub(super) fn percent(&self) -> u64 {
        self.used.saturating_mul(100) / self.limit.max(1)
    }
}

/// Measures the replicated state, and what drivers report.
pub(super) fn measure_registry(inputs: Inputs<'_>) -> Vec<Usage> {
    let registry = inputs.registry;
    let mut usages = measure_security(inputs);

    let mut all_drivers = 0;
    let mut all_bytes = 0;
    for role in registry.drivers.values().map(|driver| driver.top_level_role()).collect::<BTreeSet<_>>() {
        let drivers = registry.count_role_drivers(role);
        let bytes = registry.measure_role_registers(role);
        all_drivers += drivers;
        all_bytes += bytes;

        usages.extend(of_role(bounds::ROLE_DRIVERS, role, drivers, registry.role_driver_bound(role)));
        usages.extend(of_role(bounds::ROLE_REGISTER_BYTES, role, bytes, registry.role_register_bound(role)));
    }

    let cluster = Subject::cluster();
    usages.push(Usage::new(bounds::DRIVERS, &cluster, all_drivers, MAX_DRIVERS as u64));
    usages.push(Usage::new(bounds::SHARED_REGISTER_BYTES, &cluster, all_bytes, SHARED_SCOPE_BYTES as u64));

    for driver in registry.drivers.values().filter(|driver| !driver.has_ended()) {
        usages.extend(measure_driver(inputs, driver));
    }
    usages
}

pub(super) fn measure_users(monitor: &Monitor, registry: &Registry) -> Usage {
    let passwords = monitor.node.security.credentials();
    let forgettable = list_forgettable(registry, |name| passwords.contains(name));
    let used = registry.security.users.len() - forgettable.len();
    Usage::new(bounds::USERS, &Subject::cluster(), used as u64, MAX_USERS as u64)
}

fn of_role(bound: &'static Bound, role: &str, used: u64, limit: Option<u64>) -> Option<Usage> {
    Some(Usage::new(bound, &Subject::role(role, Right::Quotas), used, limit?))
}

fn measure_security(Inputs { registry, now_ms, .. }: Inputs<'_>) -> Vec<Usage> {
    let state = &registry.security;
    let tokens = state.tokens.values().filter(|token| token.expires_ms == 0 || token.expires_ms > now_ms);
    let secret_bytes = state.secrets.values().map(|secret| secret.sealed_value.len()).sum();

    let tables = [
        (bounds::HOSTS, state.hosts.len(), MAX_HOSTS),
        (bounds::TOKENS, tokens.count(), MAX_TOKENS),
        (bounds::SECRETS, state.secrets.len(), MAX_SECRETS),
        (bounds::SECRET_BYTES, secret_bytes, MAX_TOTAL_SECRET_BYTES),
    ];
    tables
        .map(|(bound, used, limit)| Usage::new(bound, &Subject::cluster(), used as u64, limit as u64))
        .into()
}

fn measure_driver(Inputs { registry, jobs, .. }: Inputs<'_>, driver: &DriverRecord) -> Vec<Usage> {
    let name = driver.name();
    let subject = Subject::status(registry, driver);
    let measure = |bound, used: u64, limit: usize| Usage::new(bound, &subject, used, limit as u64);

    let scope = driver.scope.clone().unwrap_or_else(|| registry.measure_scope(name));
    let max_registers = driver.max_registers().map_or(MAX_REGISTERS, |max| max as usize);
    if job_driver::is_reserved(name) {
        let jobs = jobs.get(name).map(|list| &list.jobs[..]).unwrap_or_default();
        let lasting = jobs.iter().filter(|job| job.expires_at_ms.is_none()).count();
        return vec![
            measure(bounds::JOBS, lasting as u64, MAX_JOBS),
            measure(bounds::JOBS_WITH_EXPIRING, jobs.len() as u64, MAX_JOBS_WITH_EXPIRING),
            measure(bounds::JOB_RECORDS, scope.registers, max_registers * DEFINITION_LIMIT_PERCENT / 100),
            measure(bounds::JOB_RECORD_BYTES, scope.bytes, MAX_SCOPE_BYTES * DEFINITION_LIMIT_PERCENT / 100),
        ];
    }

    let mut usages = vec![
        measure(bounds::REGISTERS, scope.registers, max_registers),
        measure(bounds::REGISTER_BYTES, scope.bytes, MAX_SCOPE_BYTES),
    ];
    if let Some(files) = streams::read_alarms(registry, name).source_files {
        usages.push(measure(bounds::SOURCE_FILES, files, MAX_SOURCE_FILES));
    }
    if let Some(table) = registry.register(name, TABLE_KEY)
        && streams::is_stream(registry, name)
    {
        usages.push(measure(bounds::TABLE_BYTES, table.value.len() as u64, MAX_REGISTER_BYTES));
    }
    usages
}

/// Measures this master's checkpoint store.
pub(super) fn measure_checkpoints(monitor: &Monitor, registry: &Registry) -> Vec<Usage> {
    let limits = monitor.node.checkpoints.local.limits();
    let mut usages = Vec::new();
    let mut roles = BTreeMap::<&str, u64>::new();
    for (name, (files, bytes)) in monitor.node.checkpoints.local.measure_drivers() {
        let Some(driver) = registry.driver(&name) else { continue };
        *roles.entry(driver.top_level_role()).or_default() += bytes;

        if !driver.has_ended() {
            let subject = Subject::status(registry, driver);
            usages.push(Usage::new(bounds::CHECKPOINT_FILES, &subject, files, limits.job_files));
            usages.push(Usage::new(bounds::CHECKPOINT_BYTES, &subject, bytes, limits.job_bytes));
        }
    }

    for (role, bytes) in roles {
        let limit = registry.role_policy(role).and_then(|policy| policy.max_checkpoint_bytes);
        usages.extend(of_role(bounds::ROLE_CHECKPOINT_BYTES, role, bytes, limit.or(Some(limits.role_bytes))));
    }
    usages
}

/// Measures this master's artifact store.
pub(super) fn measure_artifacts(monitor: &Monitor, registry: &Registry) -> Vec<Usage> {
    let limits = monitor.node.artifacts.limits();
    let (count, bytes) = monitor.node.artifacts.disk.measure();
    let mut usages = vec![
        Usage::new(bounds::ARTIFACTS, &Subject::cluster(), count as u64, limits.count as u64),
        Usage::new(bounds::ARTIFACT_BYTES, &Subject::cluster(), bytes, limits.total_bytes),
    ];

    for (role, (count, bytes)) in monitor.node.artifacts.measure_roles() {
        let limits = monitor.node.artifacts.find_role_bounds(registry, &role);
        usages.extend(of_role(bounds::ROLE_ARTIFACTS, &role, count, limits.count));
        usages.extend(of_role(bounds::ROLE_ARTIFACT_BYTES, &role, bytes, limits.bytes));
    }
    usages
}
