//! What drivers report during an upgrade: their own release, and their executors of older releases.
//!
//! A driver's release is a label of its `FrameworkInfo`, which each generation replaces when it subscribes. Drivers
//! before 0.5.0 report neither.

use serde::{Deserialize, Serialize};

use crate::failure::ENGINE_LABEL;
use crate::release::Release;
use crate::tepui::operator::DriverSpec;
use crate::v1::{FrameworkInfo, Label};
use crate::{job_driver, stream_status};

/// Key of the register that holds a stream's [`UpgradeReport`].
pub const UPGRADE_KEY: &str = "upgrade";
/// Maximum number of executors in a report, so that it fits into a register.
pub const MAX_REPORTED_EXECUTORS: usize = 100;

const RELEASE_LABEL: &str = "tepui.release";

/// Returns the label with which a driver states the release of this build.
#[must_use]
pub fn label() -> Label {
    Label { key: Some(RELEASE_LABEL.to_owned()), value: Some(Release::current().to_string()) }
}

/// Returns the release of the driver that subscribed last with this framework.
#[must_use]
pub fn find_release(framework: &FrameworkInfo) -> Option<Release> {
    let mut labels = framework.labels.iter().flat_map(|labels| &labels.labels);
    Release::parse(labels.find(|label| label.key() == RELEASE_LABEL)?.value())
}

/// Where a driver's code comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum DriverKind {
    /// A job driver, which runs its agent's executable.
    Jobs,
    /// A stream that runs its agents' executable.
    Stream,
    /// A stream that runs a program of its own.
    Program,
    /// Spark or Flink, with the plugin that it was submitted with.
    Engine,
    Other,
}

impl DriverKind {
    #[must_use]
    pub fn of(spec: &DriverSpec) -> Self {
        let environment = spec.command.as_ref().and_then(|command| command.environment.as_ref());
        let has_variable = |name: &str| {
            environment.is_some_and(|all| all.variables.iter().any(|variable| variable.name() == name))
        };

        if job_driver::is_reserved(spec.name()) {
            Self::Jobs
        } else if has_variable(stream_status::JOB_VARIABLE) {
            if has_variable("TEPUI_BIN") { Self::Program } else { Self::Stream }
        } else if spec.labels.iter().any(|label| label.key() == ENGINE_LABEL) {
            Self::Engine
        } else {
            Self::Other
        }
    }

    /// Returns whether a restart gives the driver the release of its agent.
    #[must_use]
    pub fn follows_agent(self) -> bool {
        matches!(self, Self::Jobs | Self::Stream)
    }
}

/// How far one generation of a stream's driver has come in replacing the executors of older releases.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct UpgradeReport {
    pub generation: u64,
    /// The release of that generation.
    pub release: Option<Release>,
    /// The working executors that are older than the driver.
    pub outdated: Vec<OutdatedExecutor>,
    /// Whether an executor has yet to connect, or a replacement has yet to take up its work.
    pub is_pending: bool,
}

impl UpgradeReport {
    /// Returns whether a driver of this build's release has reported that nothing is left to replace.
    #[must_use]
    pub fn is_finished(&self) -> bool {
        self.release >= Some(Release::current()) && self.outdated.is_empty() && !self.is_pending
    }
}

/// An executor that is older than its driver.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct OutdatedExecutor {
    pub task_id: String,
    pub agent_id: String,
    pub release: Option<Release>,
    /// Why this generation has given up replacing it.
    pub obstacle: Option<ReplacementObstacle>,
}

/// Why no successor has taken an executor's place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ReplacementObstacle {
    /// No offer of its agent had room for a second executor.
    NoRoom,
    /// Its agent still has an older executable.
    OutdatedAgent,
    /// Another executor stopped working while the successor started.
    OthersDown,
    /// The successor ended, or did not connect.
    #[serde(other)]
    SuccessorFailed,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1;

    fn classify(name: &str, variables: &[&str]) -> DriverKind {
        let variables = variables
            .iter()
            .map(|name| v1::environment::Variable { name: Some((*name).to_owned()), ..Default::default() });
        let environment = Some(v1::Environment { variables: variables.collect() });
        let command = Some(v1::CommandInfo { environment, ..Default::default() });
        DriverKind::of(&DriverSpec { name: Some(name.to_owned()), command, ..Default::default() })
    }

    #[test]
    fn only_drivers_without_code_of_their_own_follow_their_agent() {
        assert_eq!(classify("tepui-jobs", &[]), DriverKind::Jobs);
        assert_eq!(classify("clicks", &["TEPUI_JOB"]), DriverKind::Stream);
        assert_eq!(classify("clicks", &["TEPUI_JOB", "TEPUI_BIN"]), DriverKind::Program);
        assert_eq!(classify("tepui-jobs-of-mine", &[]), DriverKind::Other);
    }
}
