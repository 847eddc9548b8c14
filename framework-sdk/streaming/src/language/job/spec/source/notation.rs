//! The notation of numbers and times in a source or lookup table: its keys and their validation.
//!
//! The notation does not affect records already read, so it is not in the topology hash: a job that stopped at a value
//! can resume with the key that its error names.

use std::collections::BTreeMap;

use super::TimeFormat;
use crate::language::job::parse::read_zone;
use crate::language::job::parse::section::Section;
use crate::language::time::{TimeParser, Zone};
use crate::language::value::number::Separators;
use crate::language::value::{Column, Type};

/// How numbers and times are written in the input.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Notation {
    pub(crate) separators: Separators,
    /// Accept epoch values that appear to be in another unit.
    pub(crate) trusts_epoch_unit: bool,
    /// The zone of columns that name none.
    zone: Option<Zone>,
    /// The format and zone of each column that holds times.
    times: BTreeMap<String, TimeParser>,
}

impl Notation {
    /// Reads the keys that apply to all columns.
    pub(crate) fn read(section: &mut Section<'_>) -> Self {
        let decimal_comma = section.boolean("decimal_comma", false);
        let choices = [",", ".", " ", "'", "_"].map(|text| (text, text.chars().next()));
        let thousands = section.choice("thousands_separator", &choices, Some(None));
        if thousands == Some(if decimal_comma { ',' } else { '.' }) {
            section
                .report("thousands_separator", "is also the decimal separator; change it or `decimal_comma`");
        }

        Self {
            separators: Separators { decimal_comma, thousands },
            trusts_epoch_unit: !section.boolean("check_epoch_unit", true),
            zone: read_zone(section),
            times: BTreeMap::new(),
        }
    }

    /// Reads the keys of one entry of `columns`.
    pub(crate) fn read_column(&mut self, section: &mut Section<'_>, column: &Column) {
        if let Some(key) = ["format", "zone"].into_iter().find(|key| section.has(key)) {
            if column.kind != Type::Time {
                section.report(key, format!("needs `type = \"time\"`, but the column is {}", column.kind));
            }
            self.read_time_keys(section, &column.name);
        }
    }

    /// Reads `format` and `zone` for `column`, which must agree with any read before. Returns the column's format.
    pub(super) fn read_time_keys(&mut self, section: &mut Section<'_>, column: &str) -> TimeFormat {
        let parser = self.times.entry(column.to_owned()).or_default();
        let zones = [parser.zone.clone(), read_zone(section)];
        match section.optional_text("format").map(|name| TimeParser::new(&name)) {
            Some(Ok(found)) if parser.format == TimeFormat::Rfc3339 => *parser = found,
            Some(Ok(found)) if found.name != parser.name => {
                section
                    .report("format", format!("column `{column}` already has the format `{}`", parser.name));
            }
            Some(Err(error)) => section.report("format", error.to_string()),
            _ => {}
        }

        for zone in zones.into_iter().flatten() {
            let first = parser.zone.get_or_insert_with(|| zone.clone()).name();
            if first != zone.name() {
                let second = zone.name();
                section.report("zone", format!("column `{column}` cannot be in both {first} and {second}"));
            }
        }
        parser.format
    }

    /// Returns the parser for the times in `column`.
    pub(crate) fn time_parser(&self, column: &str) -> TimeParser {
        self.times.get(column).cloned().unwrap_or_default().with_default_zone(self.zone.clone())
    }
}
