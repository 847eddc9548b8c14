//! The label with which a supervised driver declares that all its effects are fenced by its generation, so that the
//! leader may replace it on suspicion.
//!
//! The label is part of the driver's `FrameworkInfo`, because it describes the running program, whichever client
//! submitted it. Masters that do not support it wait for the lease.

use crate::v1::{FrameworkInfo, Label};

const KEY: &str = "tepui.fenced";

/// Environment variable of a driver whose predecessor was replaced on suspicion: the ID of the silent agent.
pub const SILENT_AGENT: &str = "TEPUI_SILENT_AGENT";

/// Returns the label that declares a driver fenced.
#[must_use]
pub fn label() -> Label {
    Label { key: Some(KEY.to_owned()), value: Some("true".to_owned()) }
}

/// Returns whether the framework has that label.
#[must_use]
pub fn is_declared(framework: &FrameworkInfo) -> bool {
    let mut labels = framework.labels.iter().flat_map(|labels| &labels.labels);
    labels.any(|label| label.key() == KEY && label.value() == "true")
}
