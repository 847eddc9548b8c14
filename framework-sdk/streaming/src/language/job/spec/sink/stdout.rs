//! The stdout sink, which has no keys.

use std::path::Path;

use super::{Sink, SinkCapability, SinkProperties, SinkSpec, SinkTarget};
use crate::language::job::Guarantee;
use crate::language::job::parse::section::Section;
use crate::language::value::Column;

pub(crate) struct StdoutOutput;

impl SinkSpec for StdoutOutput {
    fn properties(&self) -> SinkProperties {
        SinkProperties {
            kind: "stdout",
            guarantee: Guarantee::AtLeastOnce {
                because: "a driver that takes over prints the last batch again",
            },
            capabilities: &[SinkCapability::PrintsRows],
        }
    }

    fn describe(&self, _: &Sink) -> String {
        "the driver's standard output".to_owned()
    }
}

pub(super) fn read(_: &mut Section<'_>, _: &[Column], checkpoint: &Path) -> Sink {
    Sink::staged(SinkTarget::Stdout, checkpoint)
}
