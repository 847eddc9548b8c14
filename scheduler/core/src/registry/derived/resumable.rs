//! Resumable drivers: those that have terminated, but whose next submission continues from their registers.
//!
//! Eviction depends on these rules, so they never change without a feature level. They use only what every release has
//! stored, and so also protect a stream that an older one has stopped.

use tepui_proto::stream_status::{JOB_VARIABLE, PUBLISH_ONLY_VARIABLE, REGISTER_KEY, StreamProgress};
use tepui_proto::tepui::operator::DriverState;

use crate::registry::{DriverRecord, Registry};

const FLINK_KEY: &str = "flink.job";
/// The registers that a driver may have without any state.
const REPORT_KEYS: [&str; 4] = ["tepui.failure", "tepui.warnings", "tepui.spark.checkpoints", FLINK_KEY];

impl Registry {
    /// Returns whether a driver has terminated before the end of its work, and has state to resume from.
    pub fn is_driver_resumable(&self, driver: &DriverRecord) -> bool {
        if !driver.has_ended() {
            return false;
        }
        if self.register(driver.name(), FLINK_KEY).is_some_and(|record| has_restore_point(&record.value)) {
            return true;
        }

        // A stream that is stopped exits as successfully as one whose input has ended.
        let has_succeeded = driver.state() == DriverState::DriverFinished;
        if has_succeeded && !has_variable(driver, PUBLISH_ONLY_VARIABLE) {
            return false;
        }

        if !has_variable(driver, JOB_VARIABLE) {
            let mut registers = self.scope_registers(driver.name(), "");
            return registers.any(|register| !REPORT_KEYS.contains(&register.key.as_str()));
        }

        let Some(register) = self.register(driver.name(), REGISTER_KEY) else { return false };
        let progress = StreamProgress::from_register(&register.value);
        if has_succeeded {
            progress != StreamProgress::Finished
        } else {
            // Even after the end of its input, it may have output to publish.
            progress != StreamProgress::NotStarted
        }
    }
}

/// Returns whether the record of a Flink job names a savepoint or checkpoint for its next submission. The plugin writes
/// JSON without spaces, in which these sequences cannot be part of a string.
fn has_restore_point(record: &[u8]) -> bool {
    let json = String::from_utf8_lossy(record);
    json.contains(r#""restore":""#) && !json.contains(r#""state":"FINISHED""#)
}

fn has_variable(driver: &DriverRecord, name: &str) -> bool {
    let environment = driver.spec.as_ref().and_then(|spec| spec.command.as_ref()?.environment.as_ref());
    environment
        .is_some_and(|environment| environment.variables.iter().any(|variable| variable.name() == name))
}
