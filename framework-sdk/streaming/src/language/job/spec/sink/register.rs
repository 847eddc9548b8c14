//! The keys of the register sink.

use std::path::Path;

use tepui_job_file::keys::{Key, KeyGroup};

use super::{MAX_KEY_COLUMNS, Sink, SinkCapability, SinkProperties, SinkSpec, SinkTarget, read_key};
use crate::language::job::Guarantee;
use crate::language::job::parse::section::Section;
use crate::language::value::Column;

/// The key columns, which are the only setting.
pub(crate) type RegisterOutput = Vec<String>;

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "sink",
    keys: &[Key::texts("key", MAX_KEY_COLUMNS)
        .default_note("required")
        .about("Row key: one column as is, several as a JSON array")],
    includes: &[],
};

impl SinkSpec for RegisterOutput {
    fn properties(&self) -> SinkProperties {
        SinkProperties {
            kind: "register",
            guarantee: Guarantee::ExactlyOnce,
            capabilities: &[SinkCapability::ParsesRows, SinkCapability::Upserts],
        }
    }

    fn describe(&self, _: &Sink) -> String {
        format!("the masters' registers, a row for each {}", self.join(", "))
    }

    fn key(&self) -> &[String] {
        self
    }
}

pub(super) fn read(section: &mut Section<'_>, columns: &[Column], checkpoint: &Path) -> Sink {
    let key = read_key(section, columns);
    if key.is_empty() {
        section.report("key", "missing: list the columns that identify a row");
    }
    Sink::staged(SinkTarget::Table(key), checkpoint)
}
