//! Builds the launch of a driver's next generation: resource demand, task ID, framework ID and environment.
//!
//! A task ID is never reused, because it contains the generation, which never decreases.

use std::collections::BTreeSet;
use std::sync::Arc;

use tepui_proto::resources::Resources;
use tepui_proto::tepui::operator::DriverState;
use tepui_proto::v1::{self, CommandInfo, TaskInfo, TaskState};
use tepui_proto::{driver_limits, fencing};

use super::policy;
use crate::allocator::{Demand, DriverLaunchKind};
use crate::digest::sha256;
use crate::ids::{AgentId, DRIVER_FRAMEWORK_PREFIX, DRIVERS_FRAMEWORK, FrameworkId};
use crate::master::id_generator::IdGenerator;
use crate::registry::{DriverRecord, LaunchDriver, LaunchItem, REGISTER_ACCESS_LEVEL, Registry};
use crate::status::task_view;

/// Returns whether the driver is waiting for its next launch. An exclusive lease may still delay it.
pub(super) fn needs_resources(driver: &DriverRecord) -> bool {
    driver.kill.is_none()
        && match driver.state() {
            DriverState::DriverQueued => true,
            // Two running generations are safe, because only the newer one can write.
            DriverState::DriverUnreachable => policy::restarts_on_agent_loss(driver),
            DriverState::DriverUnknown
            | DriverState::DriverStaging
            | DriverState::DriverRunning
            | DriverState::DriverBackoff
            | DriverState::DriverFinished
            | DriverState::DriverFailed
            | DriverState::DriverKilled => false,
        }
}

pub(super) fn demand(driver: &DriverRecord, excluded_agents: BTreeSet<AgentId>) -> Option<Demand> {
    let spec = driver.spec.as_ref()?;
    Some(Demand {
        driver: driver.name().to_owned(),
        framework: FrameworkId::from(DRIVERS_FRAMEWORK),
        role: Arc::from(spec.role()),
        resources: Resources::from_proto(&spec.resources).ok()?,
        excluded_agents,
        launch: launch_kind(driver),
        held_on: None,
    })
}

fn launch_kind(driver: &DriverRecord) -> DriverLaunchKind {
    let Some(last) = driver.own_attempts().next_back() else { return DriverLaunchKind::First };

    // A kill with an outcome was not requested by a user, but by a drain, for example.
    let has_exited = match last.state() {
        TaskState::TaskFinished | TaskState::TaskFailed | TaskState::TaskError => true,
        TaskState::TaskKilled => last.outcome.is_none(),
        _ => false,
    };
    if has_exited && driver.state() != DriverState::DriverUnreachable {
        DriverLaunchKind::Restart
    } else {
        DriverLaunchKind::Replacement
    }
}

pub(super) fn task_id(name: &str, generation: u64) -> String {
    format!("{name}.g{generation}")
}

/// Returns the framework ID for the next launch. The ID changes only if the framework has been removed, because a
/// removed ID can never subscribe again.
pub(super) fn framework_id(registry: &Registry, driver: &DriverRecord) -> String {
    if registry.completed_framework(&FrameworkId::from(driver.framework_id.as_str())).is_some() {
        format!("{DRIVER_FRAMEWORK_PREFIX}{}.r{}", driver.name(), registry.next_generation(driver))
    } else {
        driver.framework_id.clone()
    }
}

/// Returns the failover timeout from the driver's spec, which is a lower bound for the one in its `FrameworkInfo`.
/// Returns 0 for a framework that does not belong to a driver.
pub(in crate::master) fn failover_timeout_ms(registry: &Registry, framework_id: &FrameworkId) -> u64 {
    if !framework_id.as_str().starts_with(DRIVER_FRAMEWORK_PREFIX) {
        return 0;
    }
    let driver = registry.drivers.values().find(|driver| driver.framework_id == framework_id.as_str());
    let spec = driver.filter(|driver| !driver.has_ended()).and_then(|driver| driver.spec.as_ref());
    spec.and_then(|spec| spec.failover_timeout_ms).unwrap_or_default()
}

/// Returns the operation that launches the next generation on this agent, with the secret tokens for its process.
pub(super) fn operation(
    registry: &Registry,
    driver: &DriverRecord,
    agent_id: &AgentId,
    resources: &Resources,
    id_generator: &mut IdGenerator,
    masters: &str,
    silent_agent: Option<&str>,
) -> Option<LaunchDriver> {
    let spec = driver.spec.as_ref()?;
    let generation = registry.next_generation(driver);
    let framework_id = framework_id(registry, driver);
    let name = driver.name();

    let token = id_generator.next_token();
    let mut register_token = driver.register_token.clone();
    if register_token.is_empty() && registry.feature_level >= REGISTER_ACCESS_LEVEL {
        register_token = id_generator.next_token();
    }

    let generation_text = generation.to_string();
    let mut variables = vec![
        ("TEPUI_MASTERS", masters),
        ("TEPUI_DRIVER_NAME", name),
        ("TEPUI_DRIVER_GENERATION", generation_text.as_str()),
        ("TEPUI_DRIVER_TOKEN", token.as_str()),
        ("TEPUI_FRAMEWORK_ID", framework_id.as_str()),
    ];
    if !register_token.is_empty() {
        variables.push(("TEPUI_REGISTER_TOKEN", &register_token));
    }
    if let Some(agent) = silent_agent {
        variables.push((fencing::SILENT_AGENT, agent));
    }

    let reserved_mib = resources.scalar("mem").to_f64();
    let limit_mib = driver_limits::find_mem_mib(&spec.labels).map(|mib| reserved_mib.max(mib as f64));

    let resources = resources.allocate(spec.role()).to_proto();
    let info = TaskInfo {
        name: Some(name.to_owned()),
        task_id: Some(v1::TaskId { value: Some(task_id(name, generation)) }),
        agent_id: Some(agent_id.to_proto()),
        resources,
        command: Some(with_variables(spec.command.clone().unwrap_or_default(), &variables)),
        container: spec.container.clone(),
        limits: limit_mib.map(driver_limits::to_task_limits).unwrap_or_default(),
        labels: (!spec.labels.is_empty()).then(|| v1::Labels { labels: spec.labels.clone() }),
        ..TaskInfo::default()
    };
    let task = task_view(&info, &FrameworkId::from(DRIVERS_FRAMEWORK).to_proto());
    let secrets = registry.security.grants_for(&info);

    Some(LaunchDriver {
        name: name.to_owned(),
        generation,
        agent_id: agent_id.as_str().to_owned(),
        token_sha256: sha256(token.as_bytes()),
        register_token,
        exclusive_lease_ms: if spec.exclusive() { spec.lease_ms() } else { 0 },
        framework_id,
        item: Some(LaunchItem { task: Some(task), info: Some(info), secrets, ..LaunchItem::default() }),
    })
}

/// Sets environment variables, replacing existing ones of the same names.
pub(super) fn with_variables(mut command: CommandInfo, variables: &[(&str, &str)]) -> CommandInfo {
    let environment = command.environment.get_or_insert_default();
    environment.variables.retain(|variable| !variables.iter().any(|(name, _)| *name == variable.name()));
    environment.variables.extend(variables.iter().map(|(name, value)| v1::environment::Variable {
        name: Some((*name).to_owned()),
        value: Some((*value).to_owned()),
        ..Default::default()
    }));
    command
}
