//! The parts of a task for configuration files, init steps, the working directory and readiness.

use tepui_proto::task_setup::{self, SetupFile, TaskSetup};
use tepui_proto::v1;
use tepui_proto::v1::check_info;

use super::SANDBOX;
use crate::spec::{ReadinessCheck, TaskTemplate};

/// Adds the setup to a command, if the task needs one.
pub(super) fn add_to_command(task: &TaskTemplate, command: &mut v1::CommandInfo) {
    let mut setup = TaskSetup::default();
    setup.init.clone_from(&task.init);
    setup.check_failures = task.readiness.as_ref().map(|readiness| readiness.failures);
    setup.working_dir = task.working_dir.as_ref().map(|dir| {
        // The agent would start from the image's own directory.
        if task.image.is_some() && !dir.starts_with('/') { format!("{SANDBOX}/{dir}") } else { dir.clone() }
    });

    for (index, file) in task.files.iter().enumerate() {
        let mut entry = SetupFile::default();
        entry.path.clone_from(&file.path);
        entry.content.clone_from(&file.content);
        entry.template = file.template;
        entry.mode = file.mode;
        setup.files.push(entry);

        if let Some(uri) = &file.source {
            command.uris.push(v1::command_info::Uri {
                value: Some(uri.clone()),
                executable: Some(false),
                extract: Some(false),
                cache: Some(true),
                output_file: Some(task_setup::fetched_name(index)),
            });
        }
    }

    // First, so that an older agent fails before it downloads anything.
    if setup.is_required() {
        let value = Some(task_setup::GUARD_URI.to_owned());
        command.uris.insert(0, v1::command_info::Uri { value, ..Default::default() });
    }
    if setup != TaskSetup::default() {
        command.environment.get_or_insert_default().variables.push(v1::environment::Variable {
            name: Some(task_setup::VARIABLE.to_owned()),
            value: Some(setup.encode()),
            ..Default::default()
        });
    }
}

/// Builds Mesos' general check, whose result the agent reports and never acts on.
pub(super) fn build_check(readiness: &ReadinessCheck, port: u32) -> v1::CheckInfo {
    let mut check = v1::CheckInfo {
        delay_seconds: Some(0.0),
        interval_seconds: Some(readiness.interval_ms as f64 / 1000.0),
        timeout_seconds: Some(readiness.timeout_ms as f64 / 1000.0),
        ..Default::default()
    };

    let kind = if readiness.command.is_some() {
        let command = v1::CommandInfo { value: readiness.command.clone(), ..Default::default() };
        check.command = Some(check_info::Command { command: Some(command) });
        check_info::Type::Command
    } else if readiness.http.is_some() {
        check.http = Some(check_info::Http { port: Some(port), path: readiness.http.clone() });
        check_info::Type::Http
    } else {
        check.tcp = Some(check_info::Tcp { port: Some(port) });
        check_info::Type::Tcp
    };
    check.r#type = Some(kind.into());
    check
}

/// Returns whether a running task passes its health check and its readiness check. An update without verdicts keeps
/// the previous result.
pub(crate) fn passes_checks(task: &TaskTemplate, status: &v1::TaskStatus, has_passed: bool) -> bool {
    let is_healthy = status.healthy.unwrap_or(task.health.is_none() || has_passed);
    let is_ready = task.readiness.is_none()
        || status.check_status.as_ref().map_or(has_passed, task_setup::is_check_passing);
    is_healthy && is_ready
}
