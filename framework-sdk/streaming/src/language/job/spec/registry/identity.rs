//! The keys that tie a column to its field across the versions and types of a topic's schemas.

use tepui_job_file::keys::{Key, KeyGroup, ValueType};

use super::MessageDecoding;
use crate::language::job::parse::section::Section;
use crate::language::job::{MessageFormat, Taken};
use crate::language::value::Column;

/// The value of `type_of` for the key or value itself.
pub(crate) const WHOLE_MESSAGE: &str = ".";
pub(super) const MAX_TYPES: usize = 256;
const MAX_FIELD_NUMBER: u64 = (1 << 29) - 1;

const FIELD_NUMBER: ValueType = ValueType::AnyOf(&[ValueType::Integer(1, MAX_FIELD_NUMBER), ValueType::Text]);

pub(super) const KEYS: KeyGroup = KeyGroup {
    reference: "Schemas",
    keys: &[
        Key::new("columns[].number", FIELD_NUMBER)
            .about("Number of the Protobuf field, which precedes its name; `\"2.1\"` for a column `a.b`"),
        Key::texts("columns[].only_in", MAX_TYPES)
            .default_note("all")
            .about("The `message_types` that have the field; it is null in the others"),
        Key::text("columns[].type_of").about(
            "Read the name of a type: of the message with `\".\"` (a JSON schema's title), or of an Avro \
             field",
        ),
        Key::integer("columns[].required_since", 0, u32::MAX as u64)
            .about("`default` and `optional` apply only to schemas with a lower ID"),
    ],
    includes: &[],
};

/// Which field a column reads, apart from its name.
#[derive(Clone, Debug, Default)]
pub(crate) struct FieldIdentity {
    /// The Protobuf number of each part of the column's name. Empty if the name alone finds the field.
    pub(crate) numbers: Vec<u32>,
    /// The types of message that have the field. Empty for all.
    only_in: Vec<String>,
    /// `default` and `optional` apply only to schemas with a lower ID.
    pub(crate) required_since: Option<u64>,
    /// The column has the name of the type of this field, instead of a value.
    pub(crate) type_of: Option<String>,
}

impl FieldIdentity {
    /// Reads the keys of a column that is taken from `part` of a message whose value is in `format`.
    pub(super) fn read(
        section: &mut Section<'_>,
        decoding: &MessageDecoding,
        part: Taken,
        format: MessageFormat,
    ) -> Self {
        let identity = Self {
            numbers: read_numbers(section),
            only_in: section.texts("only_in").unwrap_or_default(),
            required_since: section.has("required_since").then(|| section.integer("required_since")),
            type_of: section.optional_text("type_of"),
        };

        let format = match part {
            _ if decoding.registry.is_none() || decoding.debezium.is_some() => None,
            Taken::Value => Some(format),
            Taken::Key => decoding.key_format,
            _ => None,
        };
        if !identity.numbers.is_empty() && format != Some(MessageFormat::Protobuf) {
            section.report("number", "needs a Protobuf key or value, without `envelope`");
        }
        match (identity.type_of.as_deref(), format) {
            (None, _)
            | (_, Some(MessageFormat::Avro))
            | (Some(WHOLE_MESSAGE), Some(MessageFormat::Protobuf | MessageFormat::JsonSchema)) => {}
            _ => section.report(
                "type_of",
                "must be \".\" for a key or value with a schema in `registry`, or name an Avro field; \
                 not with `envelope`",
            ),
        }
        if let Some(name) = identity.only_in.iter().find(|name| !decoding.message_types.contains(name)) {
            section.report("only_in", format!("`{name}` is not in `source.message_types`"));
        }
        identity
    }
}

fn read_numbers(section: &mut Section<'_>) -> Vec<u32> {
    let text = match section.peek("number") {
        Some(toml::Value::Integer(_)) => Some(section.integer("number").to_string()),
        _ => section.optional_text("number"),
    };
    let Some(text) = text else { return Vec::new() };

    let numbers: Option<Vec<u32>> =
        text.split('.').map(|part| part.parse().ok().filter(|number| *number > 0)).collect();
    if numbers.is_none() {
        section.report("number", "expected a field's number, such as 2, or \"2.1\" for a nested field");
    }
    numbers.unwrap_or_default()
}

impl MessageDecoding {
    /// Returns whether column `index` was written for messages of this type. In others, its numbers mean nothing.
    pub(crate) fn is_declared_for(&self, index: usize, type_name: &str) -> bool {
        let only_in = &self.fields[index].identity.only_in;
        let types = if only_in.is_empty() { &self.message_types } else { only_in };
        types.is_empty() || types.iter().any(|name| name == type_name)
    }

    /// Returns whether the job file says that messages of this type lack the field of column `index`.
    pub(crate) fn is_excluded_from(&self, index: usize, type_name: &str) -> bool {
        !self.is_declared_for(index, type_name) && self.message_types.iter().any(|name| name == type_name)
    }

    /// Checks that each number has one name in the job.
    pub(crate) fn check_numbers(&self, section: &mut Section<'_>, columns: &[Column], parts: &[Taken]) {
        let numbered = self.fields.iter().map(|field| &field.identity).zip(columns).zip(parts);
        let numbered: Vec<_> = numbered.filter(|((identity, _), _)| !identity.numbers.is_empty()).collect();

        for (index, ((identity, column), part)) in numbered.iter().enumerate() {
            let name = &column.name;
            if name.split('.').count() != identity.numbers.len() {
                section.report(
                    "columns",
                    format!("`{name}` needs a `number` for each part of its name, as in \"2.1\""),
                );
            }

            for ((other, other_column), other_part) in &numbered[..index] {
                let shares_type = identity.only_in.is_empty()
                    || other.only_in.is_empty()
                    || identity.only_in.iter().any(|kind| other.only_in.contains(kind));
                let shared = identity.numbers.iter().zip(&other.numbers).take_while(|(a, b)| a == b).count();
                let other_name = &other_column.name;
                if part == other_part
                    && shares_type
                    && name.split('.').take(shared).ne(other_name.split('.').take(shared))
                {
                    section.report(
                        "columns",
                        format!(
                            "`{name}` and `{other_name}` share a `number`; give one of them `aliases` instead"
                        ),
                    );
                }
            }
        }
    }
}
