//! Non-retryable exit codes, with which a supervised driver signals that a restart would fail in the same way.
//!
//! The codes are stored in a label of the driver's spec, so masters that do not support the feature ignore it and
//! restart the driver as usual. This module builds the label and matches outcomes against it.

use crate::legacy_text;
use crate::outcome::{Cause, TaskOutcome};
use crate::v1::Label;

/// Label key. The value is a comma-separated list such as `65,78`.
const KEY: &str = "tepui.final-exit-codes";
/// Prefix of an agent's status message for a command that exited on its own. The exit code follows.
pub const EXITED: &str = "command exited with status ";

/// Returns the label that declares these exit codes non-retryable.
#[must_use]
pub fn label(codes: &[u8]) -> Label {
    let codes: Vec<String> = codes.iter().map(ToString::to_string).collect();
    Label { key: Some(KEY.to_owned()), value: Some(codes.join(",")) }
}

/// Extracts the exit code from a status message. Ignores any prefix that a master or an agent has added.
/// [`TaskOutcome::of_status`] does not depend on the wording.
#[must_use]
pub fn code_in(message: &str) -> Option<u8> {
    legacy_text::parse_exit_code(message)
}

/// Returns whether a run exited on its own with a code that these labels declare non-retryable.
#[must_use]
pub fn is_final_outcome(labels: &[Label], outcome: &TaskOutcome) -> bool {
    let Some(code) = outcome.exit_code else { return false };
    if outcome.cause() != Cause::CommandExited {
        return false;
    }

    let lists = labels.iter().filter(|label| label.key() == KEY).map(Label::value);
    lists.flat_map(|list| list.split(',')).any(|item| item.trim().parse::<u32>() == Ok(code))
}

/// Like [`is_final_outcome`], given only the message of the run's last status.
#[must_use]
pub fn is_final(labels: &[Label], message: &str) -> bool {
    is_final_outcome(labels, &legacy_text::parse_outcome(message))
}

// Names from release 0.1.0.
#[deprecated(note = "renamed to `is_final`")]
pub use is_final as is_told;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_declared_exit_codes_are_final() {
        let labels = [Label { key: Some("other".to_owned()), value: None }, label(&[65, 78])];
        for (message, expected) in [
            ("command exited with status 65", true),
            ("command exited with status 78", true),
            ("command exited with status 6", false),
            ("command exited with status 1", false),
            ("command terminated with signal SIGKILL", false),
            ("command exited with status ", false),
            ("its health check failed too often; command exited with status 65", false),
            ("65", false),
            ("", false),
        ] {
            assert_eq!(is_final(&labels, message), expected, "{message}");
            assert!(!is_final(&labels[..1], message));
        }
    }

    #[test]
    fn exit_codes_are_extracted_from_messages() {
        for (message, expected) in [
            ("command exited with status 65", Some(65)),
            ("gave up after 3 restarts within 60000 ms: command exited with status 1", Some(1)),
            ("Command exited with status 0", Some(0)),
            ("command exited with status 256", None),
            ("command exited with status ", None),
            ("command terminated with signal 9", None),
            ("65", None),
        ] {
            assert_eq!(code_in(message), expected, "{message}");
        }
    }
}
