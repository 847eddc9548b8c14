//! Advice for a job that the masters do not authorize: the key that asks for too much, and the remedy.
//!
//! A denial has only its text. That selects the advice and nothing else, so an unknown text just gets none.

use super::JobFile;

const ASK: &str = "or ask an administrator for a rule (docs/operations/authorization.md)";

impl JobFile {
    /// Returns advice for the masters' `denial` of this job, if a key explains it.
    pub fn explain_denial(&self, denial: &str) -> Option<String> {
        let is_named = |kind: &str, value: &str| denial.contains(&format!("{kind} '{value}'"));
        let task = &self.spec.task;

        let mut paths = Vec::new();
        for (index, volume) in task.volumes.iter().enumerate() {
            let key = |name: &str| format!("volumes[{index}].{name}");
            paths.push((key("host_path"), &volume.host_path, "use `persistent_volumes`"));
            paths.push((key("path"), &volume.path, "use a path in the sandbox"));
        }
        for (index, volume) in task.persistent_volumes.iter().enumerate() {
            let key = format!("persistent_volumes[{index}].mount");
            let remedy = "remove this key and use the volume's `path` in the sandbox";
            paths.extend(volume.mount.as_ref().map(|mount| (key, mount, remedy)));
        }
        for (index, file) in task.fetch.iter().enumerate() {
            paths.push((format!("fetch[{index}].uri"), &file.uri, "write \"./NAME\" to upload the file"));
        }

        paths.retain(|(_, path, _)| is_named("path", path.trim_start_matches("file://")));
        if let Some((key, _, remedy)) = paths.first() {
            return Some(
                self.add_line(&format!("{key}: this counts as a path of the host; {remedy}, {ASK}")),
            );
        }

        if denial.contains(" run_tasks ") && task.user.as_ref().is_some_and(|user| is_named("user", user)) {
            return Some(
                self.add_line(&format!("user: choose a Unix user that `tepui auth whoami` lists, {ASK}")),
            );
        }

        if !denial.contains(" submit_drivers ") {
            return None;
        }
        let remedy = format!("choose a role that `tepui auth whoami` lists, {ASK}");
        Some(match &self.role {
            Some(role) if is_named("role", role) => self.add_line(&format!("role: {remedy}")),
            _ => format!("--role: {remedy}"),
        })
    }
}
