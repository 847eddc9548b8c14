//! Task outcomes and error classes: the typed fields by which programs decide, instead of reading messages.
//!
//! The accessors also work with peers of releases 0.1.0 and 0.2.0, which send only the message.

use crate::legacy_text;
use crate::tepui::operator::Attempt;
pub use crate::tepui::outcome::task_outcome::Cause;
pub use crate::tepui::outcome::{ErrorClass, TaskOutcome};
use crate::v1::TaskStatus;

/// Response header with the name of an [`ErrorClass`].
pub const ERROR_CLASS_HEADER: &str = "tepui-error-class";
/// Request header of a scheduler's SUBSCRIBE, with a comma-separated list. `typed` asks for outcomes, error classes and
/// Tepui's wording. `coalesced` allows several events in one HTTP chunk.
pub const STREAM_OPTIONS_HEADER: &str = "tepui-stream-options";

impl TaskOutcome {
    /// Returns the outcome of a status update.
    #[must_use]
    pub fn of_status(status: &TaskStatus) -> Self {
        match &status.tepui_outcome {
            Some(outcome) => **outcome,
            None => legacy_text::parse_outcome(status.message()),
        }
    }

    /// Returns the outcome of one run of a driver.
    #[must_use]
    pub fn of_attempt(attempt: &Attempt) -> Self {
        attempt.outcome.unwrap_or_else(|| legacy_text::parse_outcome(attempt.message()))
    }

    /// Creates an outcome that has only a cause.
    #[must_use]
    pub fn new(cause: Cause) -> Self {
        Self { cause: Some(cause.into()), ..Self::default() }
    }

    /// Creates an outcome with the exit code or the signal of a raw wait status.
    #[must_use]
    pub fn from_wait_status(cause: Cause, wait_status: i32) -> Self {
        let bits = wait_status.cast_unsigned();
        match bits & 0x7f {
            0 => Self { exit_code: Some((bits >> 8) & 0xff), ..Self::new(cause) },
            signal => Self { signal: Some(signal), ..Self::new(cause) },
        }
    }

    /// Describes the exit code or the signal of `subject`. Released programs parse this text, so it must not change.
    #[must_use]
    pub fn describe_exit(&self, subject: &str) -> Option<String> {
        match self.exit_code {
            Some(code) => Some(format!("{subject} exited with status {code}")),
            None => Some(format!("{subject} terminated with signal {}", format_signal(self.signal?))),
        }
    }
}

/// Returns the name of a common signal, or else its number, as in released messages and metrics.
pub(crate) fn format_signal(signal: u32) -> String {
    match signal {
        1..=4 | 6..=9 | 11 | 13..=15 => legacy_text::SIGNALS[signal as usize - 1].0.to_owned(),
        _ => signal.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::redact::Redact;

    #[test]
    fn a_typed_outcome_overrides_any_message() {
        let message = Some("command exited with status 65".to_owned());
        for outcome in [TaskOutcome::default(), TaskOutcome::from_wait_status(Cause::CommandExited, 9)] {
            let tepui_outcome = Some(Box::new(outcome));
            let status = TaskStatus { message: message.clone(), tepui_outcome, ..Default::default() };
            let attempt = Attempt { message: message.clone(), outcome: Some(outcome), ..Default::default() };

            assert_eq!(TaskOutcome::of_status(&status), outcome);
            assert_eq!(TaskOutcome::of_attempt(&attempt), outcome);
            assert_eq!(status.to_redacted().tepui_outcome, None, "views have only Mesos' fields");
        }
    }

    #[test]
    fn every_exit_survives_a_peer_that_keeps_only_the_message() {
        for wait_status in (1..=64).chain((0..=255).map(|code| code << 8)) {
            let outcome = TaskOutcome::from_wait_status(Cause::CommandExited, wait_status);
            let status = TaskStatus { message: outcome.describe_exit("command"), ..Default::default() };
            assert_eq!(TaskOutcome::of_status(&status), outcome);
        }
    }
}
