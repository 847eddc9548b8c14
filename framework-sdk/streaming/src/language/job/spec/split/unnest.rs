//! The `unnest` operator, which emits a record for each element of an array: its type and validation.

use serde::Serialize;
use tepui_job_file::keys::{Key, KeyGroup};

use crate::language::job::Term;
use crate::language::job::expr::{Context, parser};
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::read_column_type;
use crate::language::time::Zone;
use crate::language::value::{Column, Type};

pub(crate) const KEYS: KeyGroup = KeyGroup {
    reference: "operators",
    keys: &[
        Key::text("unnest").about(
            "Expression for an [array](expressions.md#unnesting), of which each element gives a record",
        ),
        Key::text("type").default_note("`\"text\"`").about("With `unnest`: type of the element"),
        Key::text("position").about("With `unnest`: column for the element's position, from 1"),
        Key::boolean("keep_empty")
            .about("With `unnest`: whether a null or empty array gives a record with nulls"),
    ],
    includes: &[],
};

/// Emits one record per element of a JSON array. Its columns replace those of the same name, or are appended.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Unnest {
    pub array: Term,
    /// The column of the element.
    pub output: Column,
    /// Name of the column of the element's position, which counts from 1.
    pub position: Option<String>,
    /// Whether a null or empty array gives one record, in which both columns are null.
    pub keep_empty: bool,
    /// The zone of elements that are times without an offset. `None` means UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) zone: Option<Zone>,
}

impl Unnest {
    pub(crate) fn read(section: &mut Section<'_>, columns: &[Column], context: &Context) -> Option<Self> {
        let text = section.text("unnest");
        let name = section.text("as");
        let kind = context.use_scale(read_column_type(section, "type").unwrap_or(Type::Text));
        let zone = context.find_cast_zone(&Column { name: name.clone(), kind: Type::Json }, kind);
        let position = section.has("position").then(|| section.text("position"));
        let keep_empty = section.boolean("keep_empty");
        if position.as_ref() == Some(&name) {
            section.report("position", "must differ from `as`");
        }

        match parser::parse_array(&text, columns, context) {
            Ok(array) => {
                return Some(Self { array, output: Column { name, kind }, position, keep_empty, zone });
            }
            Err(_) if text.is_empty() => {}
            Err(error) => section.report("unnest", error.to_string()),
        }
        None
    }

    /// Returns the columns that it sets: that of the element, and then that of the position.
    pub(crate) fn list_outputs(&self) -> Vec<Column> {
        let position = self.position.iter().map(|name| Column { name: name.clone(), kind: Type::Int });
        [self.output.clone()].into_iter().chain(position).collect()
    }

    pub(crate) fn apply_schema(&self, columns: &mut Vec<Column>) {
        for output in self.list_outputs() {
            match columns.iter_mut().find(|column| column.name == output.name) {
                Some(column) => *column = output,
                None => columns.push(output),
            }
        }
    }
}
