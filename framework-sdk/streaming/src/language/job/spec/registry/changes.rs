//! Change streams: the keys of a source of Debezium's change events, and warnings about jobs that would misread them.

use crate::language::job::parse::section::Section;
use crate::language::job::{Input, Job, MessageFormat, Missing, Operator, SinkTarget, Taken};

/// Settings of a source whose messages are Debezium's change events.
#[derive(Clone, Debug)]
pub(crate) struct Debezium {
    /// Whether a truncate is filtered out instead of stopping the job.
    pub(crate) skips_truncates: bool,
    /// The placeholder for a value that the database did not log. If empty, nothing counts as one.
    pub(crate) unavailable_value: String,
}

impl Debezium {
    pub(super) fn read(section: &mut Section<'_>, format: MessageFormat) -> Option<Self> {
        if !section.choice("envelope", &[("none", false), ("debezium", true)], Some(false)) {
            return None;
        }

        if matches!(format, MessageFormat::Csv | MessageFormat::Protobuf) {
            section.report("envelope", "needs `format` to be `json`, `avro` or `json_schema`");
        }
        let unavailable_value = section.optional_text("unavailable_value");
        Some(Self {
            skips_truncates: section.choice("on_truncate", &[("fail", false), ("skip", true)], Some(false)),
            unavailable_value: unavailable_value.unwrap_or_else(|| "__debezium_unavailable_value".to_owned()),
        })
    }
}

impl Job {
    /// Returns the ways in which the job's output differs from the table whose changes it reads, each with its key.
    pub(crate) fn change_stream_warnings(&self) -> Vec<String> {
        let Input::Kafka(topic) = &self.source.input else { return Vec::new() };
        let mut columns = self.source.columns.iter().zip(&topic.taken);
        let Some((marker, _)) = columns.find(|(_, part)| **part == Taken::Deleted) else { return Vec::new() };
        let marker = &marker.name;

        let mut warnings = Vec::new();
        if self.deduplicate.is_some() {
            warnings.push(
                "deduplicate: keeps the first change of each key, and drops its later updates and deletions"
                    .to_owned(),
            );
        }
        if self.aggregate.is_some() {
            warnings.push(
                "aggregate: counts changes, not the table's rows: an update adds its row again, and a deletion \
                 subtracts nothing; mirror the table and aggregate it there"
                    .to_owned(),
            );
            return warnings;
        }

        for (index, operator) in self.operators.iter().enumerate() {
            let drops_changes = match operator {
                Operator::Map(..) | Operator::Project(_) => false,
                Operator::Join(join) => join.missing == Missing::Drop,
                _ => true,
            };
            if drops_changes {
                warnings.push(format!(
                    "operators[{index}]: can drop changes, so rows that are deleted or stop matching stay in the \
                     output, unless it reads only key columns; instead of a filter, set `{marker}` to true with a `map`"
                ));
            }
        }

        match &self.sink.target {
            SinkTarget::Postgres(table) if table.delete_when.is_some() => {}
            SinkTarget::Postgres(table) if !table.key.is_empty() => warnings.push(format!(
                "sink: deleted rows stay in the table, with nulls beside their key; set `delete_when = \"{marker}\"`"
            )),
            _ if !self.keeps_column(marker) => warnings
                .push(format!("sink: the output lacks `{marker}`, so a deletion looks like an update to nulls")),
            _ => {}
        }
        warnings
    }

    /// Returns whether a column of the source reaches the output, under any name.
    fn keeps_column(&self, name: &str) -> bool {
        let mut names = vec![name];
        for operator in &self.operators {
            if let Operator::Project(projections) = operator {
                let kept = projections.iter().filter(|projection| names.contains(&projection.input.as_str()));
                names = kept.map(|projection| projection.output.name.as_str()).collect();
            }
        }
        !names.is_empty()
    }
}
