//! The `split` operator, which turns one record into several: its type and validation.

pub(in crate::language::job) mod unnest;

use tepui_job_file::keys::{Key, KeyGroup};

use crate::language::job::expr;
use crate::language::job::parse::section::Section;
use crate::language::value::{Column, Type};

pub(crate) const KEYS: KeyGroup = KeyGroup {
    reference: "operators",
    keys: &[
        Key::text("split.column").required().about("`text` column to split"),
        Key::text("split.into").default_note("the input name").about("Column that replaces it"),
        Key::text("split.separator").default_note("whitespace").about("Text between the parts"),
    ],
    includes: &[],
};

/// Splits a text column and emits one record per non-empty part.
#[derive(Clone, Debug)]
pub struct Split {
    /// The text column to split.
    pub column: String,
    /// Name of the output column, which replaces the input column.
    pub into: String,
    /// Separator between parts. Defaults to whitespace.
    pub separator: Option<String>,
}

impl Split {
    pub(crate) fn read(section: &mut Section<'_>, columns: &[Column]) -> Self {
        let column = section.text("column");
        let into = if section.has("into") { section.text("into") } else { column.clone() };
        let separator = section.has("separator").then(|| section.text("separator"));

        match columns.iter().find(|existing| existing.name == column) {
            Some(found) if found.kind != Type::Text => {
                section.report("column", format!("column `{column}` is {}, not text", found.kind));
            }
            None if !column.is_empty() => {
                section.report(
                    "column",
                    format!("unknown column `{column}`{}", expr::available_columns(columns)),
                );
            }
            _ => {}
        }
        if into != column && columns.iter().any(|existing| existing.name == into) {
            section.report("into", format!("column `{into}` already exists"));
        }
        Self { column, into, separator }
    }
}
