//! Comparison of the sampled schemas: which types and versions have each field.
//!
//! A column may be absent only where the sample explains that, so that a later rename or removal stops the job.

use std::collections::BTreeSet;

use super::{FieldDefault, PartSample, SampledField};
use crate::connectors::registry::framing::MessagePart;
use crate::connectors::registry::writer::WriterType;
use crate::language::job::MessageFormat;

/// One type of one schema.
pub(super) struct SampledWriter {
    id: Option<u32>,
    type_name: String,
}

impl PartSample {
    pub(super) fn add_writer(
        &mut self,
        id: Option<u32>,
        kind: &WriterType<'_>,
        part: MessagePart,
        flattens: bool,
    ) {
        self.writers.push(SampledWriter { id, type_name: kind.name().to_owned() });
        self.add_schema(kind.classify(), part, flattens);
    }

    /// Returns the index of the field that the last writer has under this name and number.
    pub(super) fn find_known(&self, name: &str, number: Option<&str>) -> Option<usize> {
        let number = if self.is_debezium { None } else { number };
        let by_number = number.zip(self.writers.last()).and_then(|(number, current)| {
            self.fields.iter().position(|field| {
                field.writers.iter().any(|(writer, known)| {
                    known.as_deref() == Some(number) && self.writers[*writer].type_name == current.type_name
                })
            })
        });

        let has_name =
            |field: &SampledField| field.name == name || field.aliases.iter().any(|alias| alias == name);
        by_number.or_else(|| self.fields.iter().position(has_name))
    }

    /// Completes the fields, once all writers are added.
    pub(super) fn compare_writers(&mut self) {
        if self.is_debezium {
            return;
        }

        let types: BTreeSet<&String> = self.writers.iter().map(|writer| &writer.type_name).collect();
        if types.len() > 1 || self.format == Some(MessageFormat::Protobuf) {
            self.message_types = types.iter().copied().cloned().collect();
        }

        for field in &mut self.fields {
            let own: BTreeSet<&String> =
                field.writers.keys().map(|index| &self.writers[*index].type_name).collect();
            if own != types {
                field.only_in = own.iter().copied().cloned().collect();
            }

            let numbers: BTreeSet<&String> = field.writers.values().flatten().collect();
            if numbers.len() == 1 {
                field.number = numbers.first().copied().cloned();
            }

            let newest_without = (0..self.writers.len()).find(|index| {
                !field.writers.contains_key(index) && own.contains(&self.writers[*index].type_name)
            });
            let newer = field.writers.range(..newest_without.unwrap_or(usize::MAX));
            match newer.map(|(index, _)| self.writers[*index].id).next_back() {
                Some(since) => limit_default(field, since, newest_without.is_some(), self.format),
                None => {
                    field.default = FieldDefault::Null;
                    // Its number may be in use again, or be below a parent that has another name now.
                    field.number = None;
                    self.warnings.push(format!(
                        "the newest schema lacks `{}`, which is then null; if it was renamed, replace the column by an \
                         entry in the `aliases` of the new one",
                        field.name
                    ));
                }
            }
        }
    }
}

/// Limits the default of a field that all sampled schemas have `since` some ID. `was_added` if an older one lacks it.
fn limit_default(
    field: &mut SampledField,
    since: Option<u32>,
    was_added: bool,
    format: Option<MessageFormat>,
) {
    let keeps_default = match format {
        _ if was_added => true,
        // A declared default is meant for older schemas, which the sample may have missed.
        Some(MessageFormat::Avro) => field.has_default && since.is_some(),
        Some(MessageFormat::JsonSchema) => matches!(field.default, FieldDefault::Text(_)),
        _ => false,
    };

    if !keeps_default {
        field.default = FieldDefault::Required;
        return;
    }
    if field.default == FieldDefault::Required {
        field.default = FieldDefault::Null;
    }
    field.required_since = since;
}
