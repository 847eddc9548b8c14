//! Task setup: the files that an agent writes and the init steps that it runs before a task's command.
//!
//! The setup travels as JSON in a variable of the command, which masters of any release pass on. The agent removes the
//! variable, so the command does not see it.

use serde::{Deserialize, Serialize};

use crate::v1;

/// The variable that holds the setup.
pub const VARIABLE: &str = "TEPUI_TASK_SETUP";
/// A URI that only an agent with this feature skips. Older agents fail to fetch it, and quote it in the task's status.
pub const GUARD_URI: &str = "tepui-setup://upgrade-this-agent-to-use-files-and-init";
/// Maximum size of a file, before and after substitution.
pub const MAX_FILE_BYTES: usize = 4 << 20;
/// Maximum number of files of a task.
pub const MAX_FILES: usize = 64;
/// Maximum number of init steps of a task.
pub const MAX_INIT_STEPS: usize = 32;

/// What an agent does for a command task beyond Mesos' `TaskInfo`. Lacks `Debug` because it may contain passwords.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TaskSetup {
    /// Files that are written after the command's URIs have been fetched.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub files: Vec<SetupFile>,
    /// Shell commands that run in order before the command.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub init: Vec<String>,
    /// Consecutive failures of the task's `check` after which a success is no longer reported.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub check_failures: Option<u32>,
    /// The directory of the init steps and the command, which the task's user must be able to enter. A relative path
    /// starts where the command would otherwise run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub working_dir: Option<String>,
}

/// A file of a task.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SetupFile {
    /// A path relative to the sandbox, or an absolute path in the task's image.
    pub path: String,
    /// `None` if a URI of the command delivers the content under the name from [`fetched_name`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// Whether variables are substituted.
    pub template: bool,
    /// Permission bits.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub mode: Option<u32>,
}

impl TaskSetup {
    /// Parses the value of [`VARIABLE`].
    ///
    /// # Errors
    /// The value is invalid or from a newer release.
    pub fn decode(text: &str) -> Result<Self, serde_json::Error> {
        serde_json::from_str(text)
    }

    /// Returns the value of [`VARIABLE`].
    pub fn encode(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns the setup of a task, if it has a valid one.
    pub fn of_task(task: &v1::TaskInfo) -> Option<Self> {
        let variables = &task.command.as_ref()?.environment.as_ref()?.variables;
        let variable = variables.iter().rfind(|variable| variable.name() == VARIABLE)?;
        Self::decode(variable.value()).ok()
    }

    /// Returns whether the command must not run on an agent that ignores the setup.
    pub fn is_required(&self) -> bool {
        !self.files.is_empty() || !self.init.is_empty() || self.working_dir.is_some()
    }
}

/// Returns the name in the sandbox under which the content of the file with this index is fetched.
pub fn fetched_name(index: usize) -> String {
    format!(".tepui-file-{index}")
}

/// Returns whether a check's result is a success: exit code 0, an HTTP status from 200 to 399, or a connection.
pub fn is_check_passing(status: &v1::CheckStatusInfo) -> bool {
    let exit_code = status.command.as_ref().and_then(|command| command.exit_code);
    let status_code = status.http.as_ref().and_then(|http| http.status_code);
    let is_connected = status.tcp.as_ref().is_some_and(|tcp| tcp.succeeded());
    exit_code == Some(0) || status_code.is_some_and(|code| (200..400).contains(&code)) || is_connected
}
