//! Advice for a job that the masters do not authorize: the keys that need a permission, each with its remedy.

use super::JobFile;

const HEADING: &str =
    "Change the key that this concerns, or ask for a rule (docs/operations/authorization.md):";

impl JobFile {
    /// Returns advice for a denial of this job, if it has keys that need a permission. A denial has no key of its own,
    /// so all of them are listed.
    pub fn explain_denial(&self) -> Option<String> {
        let task = &self.spec.task;
        let mut advice = Vec::new();
        if task.user.is_some() {
            advice.push("user: choose a Unix user that `tepui auth whoami` lists".to_owned());
        }
        if self.role.is_some() {
            advice.push("role: choose a role that `tepui auth whoami` lists".to_owned());
        }

        let mut add_host_path = |key: String, remedy: &str| {
            advice.push(format!("{key}: this counts as a path of the host; {remedy}"));
        };
        for (index, volume) in task.volumes.iter().enumerate() {
            add_host_path(format!("volumes[{index}].host_path"), "use `persistent_volumes`");
            if task.image.is_none() && volume.path.starts_with('/') {
                add_host_path(format!("volumes[{index}].path"), "use a path in the sandbox");
            }
        }
        for (index, volume) in task.persistent_volumes.iter().enumerate() {
            if task.image.is_none() && volume.mount.is_some() {
                add_host_path(
                    format!("persistent_volumes[{index}].mount"),
                    "use the volume's `path` in the sandbox",
                );
            }
        }
        for (index, file) in task.fetch.iter().enumerate() {
            if file.uri.starts_with('/') || file.uri.starts_with("file://") {
                add_host_path(format!("fetch[{index}].uri"), "write \"./NAME\" to upload the file");
            }
        }

        let lines: Vec<String> = advice.iter().map(|text| self.add_line(text)).collect();
        (!lines.is_empty()).then(|| format!("{HEADING}\n  {}", lines.join("\n  ")))
    }
}
