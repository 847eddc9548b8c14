//! Finds the work that needs a secret, and reports the secrets that are missing.
//!
//! A running task keeps its values, so a deletion would otherwise show only at its next start.

use std::collections::BTreeMap;

use tepui_proto::{job_driver, secret, v1};
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::ids::DRIVERS_FRAMEWORK;
use tepui_scheduler_core::registry::{DriverRecord, SecurityMode, TaskRow, secret_key};

use super::Inputs;
use crate::monitor::jobs::{JobLists, role_of, with_drivers};
use crate::monitor::object::{Subject, find_driver, quote, shorten};
use crate::monitor::problem::{self, Cause, Problem};

const MAX_USES: usize = 1_000;

/// A job, stream, driver or framework that needs a secret.
pub(in crate::monitor) struct SecretUse {
    /// See [`secret_key`].
    key: String,
    pub(in crate::monitor) subject: Subject,
}

pub(super) fn find_problems(Inputs { registry, jobs, .. }: Inputs<'_>) -> Vec<Problem> {
    if registry.security.mode() == SecurityMode::Off {
        return Vec::new();
    }

    let missing = list_uses(registry, jobs, &|driver| !driver.has_ended(), &|key| {
        !registry.security.secrets.contains_key(key)
    });
    missing.into_iter().filter_map(describe).collect()
}

fn describe(SecretUse { key, subject }: SecretUse) -> Option<Problem> {
    let (role, name) = key.split_once(' ')?;
    let name = shorten(name);
    let why =
        format!("role {role} has no secret {name}. Running tasks keep its value, but no task can start");
    let command = format!("tepui secret set {} --role {}", quote(&name), quote(role));
    let cause = Cause::new(&why, "Set the secret, or submit the work without it.", &command);

    let problem = Problem::new(problem::SECRET_MISSING, subject, &format!("lacks the secret {name}"), cause);
    Some(Problem { key: format!("{}/{key}", problem.key), ..problem })
}

/// Lists the uses of the secrets whose keys are selected, by live tasks and by the included drivers.
pub(in crate::monitor) fn list_uses(
    registry: &Registry,
    jobs: &JobLists,
    is_included: &dyn Fn(&DriverRecord) -> bool,
    is_selected: &dyn Fn(&str) -> bool,
) -> Vec<SecretUse> {
    let mut uses = BTreeMap::new();
    let mut add = |key: &str, find_subject: &dyn Fn() -> Option<Subject>| {
        if uses.len() < MAX_USES
            && is_selected(key)
            && let Some(subject) = find_subject()
        {
            let key = key.to_owned();
            uses.entry((key.clone(), subject.object.clone())).or_insert(SecretUse { key, subject });
        }
    };

    for driver in registry.drivers.values().filter(|driver| is_included(driver)) {
        for key in list_driver_secrets(driver) {
            add(&key, &|| Some(Subject::driver(registry, driver)));
        }
    }

    // A schedule has no task between its runs.
    for (driver, list) in with_drivers(registry, jobs).filter(|(driver, _)| is_included(driver)) {
        for job in list.jobs.iter() {
            for name in &job.needed_secrets {
                let key = secret_key(role_of(driver), name);
                add(&key, &|| Some(Subject::job(registry, driver, &job.name)));
            }
        }
    }

    for row in registry.tasks.values().filter(|row| !row.state().is_terminal() && !row.kill_requested) {
        for key in row.secret_keys() {
            add(key, &|| find_workload(registry, row));
        }
    }
    uses.into_values().collect()
}

fn list_driver_secrets(driver: &DriverRecord) -> Vec<String> {
    let Some(spec) = &driver.spec else { return Vec::new() };
    let task = v1::TaskInfo {
        command: spec.command.clone(),
        container: spec.container.clone(),
        ..Default::default()
    };
    secret::referenced_names(&task).map(|name| secret_key(spec.role(), name)).collect()
}

/// Returns what a task is part of, unless it is a driver itself.
fn find_workload(registry: &Registry, row: &TaskRow) -> Option<Subject> {
    let framework = &row.key.framework;
    if framework.as_str() == DRIVERS_FRAMEWORK {
        return None;
    }

    Some(match find_driver(registry, framework) {
        Some(driver) if job_driver::is_reserved(driver.name()) => {
            Subject::job(registry, driver, row.key.task.as_str().split_once('.')?.0)
        }
        Some(driver) => Subject::driver(registry, driver),
        None => Subject::framework(registry, registry.frameworks.get(framework)?),
    })
}
