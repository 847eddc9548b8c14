//! Drain notice: the time that a task asks for between the start of its agent's drain and its kill.
//!
//! A framework may also declare that it guards the availability of its tasks. The masters then report silent agents to
//! it, and the longest notice lasts until the framework kills the task or an operator forces the drain. The declaration
//! is part of the `FrameworkInfo`, so it also covers the tasks that an earlier release of the framework launched.

use crate::v1;

/// Label of a task, whose value is the notice in milliseconds.
pub const NOTICE_LABEL: &str = "tepui.drain_notice_ms";
/// The longest notice that a task gets.
pub const MAX_NOTICE_MS: u64 = 300_000;
const GUARD_LABEL: &str = "tepui.guards_availability";

/// Returns the label with which a framework declares that it guards the availability of its tasks.
#[must_use]
pub fn guard_label() -> v1::Label {
    v1::Label { key: Some(GUARD_LABEL.to_owned()), value: Some("true".to_owned()) }
}

/// Returns whether the framework has that label.
#[must_use]
pub fn guards_availability(framework: &v1::FrameworkInfo) -> bool {
    let mut labels = framework.labels.iter().flat_map(|labels| &labels.labels);
    labels.any(|label| label.key() == GUARD_LABEL && label.value() == "true")
}

/// Returns whether a drain leaves a task with these labels to its framework, for as long as that takes.
#[must_use]
pub fn holds_drain(framework: &v1::FrameworkInfo, task_labels: Option<&v1::Labels>) -> bool {
    guards_availability(framework) && parse_notice_ms(task_labels) == Some(MAX_NOTICE_MS)
}

/// Returns the notice that the labels ask for, rounded up to seconds, or `None` if it is not a number.
pub fn parse_notice_ms(labels: Option<&v1::Labels>) -> Option<u64> {
    let label = labels.and_then(|labels| labels.labels.iter().find(|label| label.key() == NOTICE_LABEL));
    let notice_ms: u64 = label.map_or(Some(0), |label| label.value().parse().ok())?;
    Some(notice_ms.min(MAX_NOTICE_MS).next_multiple_of(1000))
}
