//! Lookup tables and the `join` operator: their types and validation.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use tepui_job_file::keys::{Key, KeyGroup};

use super::directory::{DIALECT_KEYS, Dialect, read_dialect};
use super::source::NOTATION_KEYS;
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::{MAX_COLUMNS, read_column_type, read_path};
use crate::language::job::{Notation, STREAM_JOIN_HINT, expr};
use crate::language::value::{Column, Type};

const ON_MISSING: [(&str, Missing); 2] = [("null", Missing::Null), ("drop", Missing::Drop)];

pub(crate) const KEYS: KeyGroup = KeyGroup {
    reference: "operators",
    keys: &[
        Key::text("join").about("Name of a lookup table"),
        Key::text("on").default_note("the table's `key`").about("With `join`: stream column to match"),
        Key::choice("missing", &ON_MISSING)
            .default("null")
            .about("With `join`: `\"null\"` keeps unmatched records, `\"drop\"` drops them"),
    ],
    includes: &[],
};

pub(crate) const TABLE_KEYS: KeyGroup = KeyGroup {
    reference: "tables",
    keys: &[
        Key::path("path").required().about(
            "CSV, TSV, JSON Lines or Parquet file, by its extension (CSV if unknown); may be compressed",
        ),
        Key::text("key").required().about("Column with unique values"),
        Key::duration("settle_time", Duration::ZERO, Duration::from_secs(3600)).default("1s").about(
            "How long a changed file must rest [before it is used](../streaming/jobs.md#lookup-joins); up \
             to {max}. `\"0s\"` turns these checks off",
        ),
        Key::tables("columns", MAX_COLUMNS).default_note("required").about("1 to {max} columns to append"),
        Key::text("columns[].name").required().about("Column name"),
        Key::text("columns[].type").default_note("`\"text\"`").about("A [column type](types.md)"),
        Key::boolean("columns[].optional").about("The file may lack the column"),
        Key::texts("null_values", 16)
            .default_note("`[\"\"]`")
            .about("Up to {max} field values that mean null"),
    ],
    includes: &[NOTATION_KEYS, DIALECT_KEYS],
};

/// A file with one row per key. Every executor loads it in full.
#[derive(Clone, Debug)]
pub struct LookupTable {
    pub name: String,
    pub path: PathBuf,
    /// The table's key column.
    pub key: String,
    /// The columns that a join appends to a stream row.
    pub columns: Vec<Column>,
    /// Field values that are read as null.
    pub null_values: Vec<String>,
    pub dialect: Dialect,
    pub notation: Notation,
    /// The columns that the file may lack. They are then null.
    pub optional_columns: BTreeSet<String>,
    /// How long the file must be unchanged before it counts as complete. Zero accepts it at once.
    pub settle_time: Duration,
}

/// A lookup join: appends the columns of the table row whose key equals the value of a stream column.
#[derive(Clone, Debug)]
pub struct Join {
    pub table: LookupTable,
    /// The stream column to join on. The table's key is parsed as the same type.
    pub on: Column,
    pub missing: Missing,
}

/// What happens to a row that has no match in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Missing {
    /// The appended columns are null.
    Null,
    /// The row is dropped and counted as filtered.
    Drop,
}

pub(crate) fn read_table(name: &str, section: &mut Section<'_>) -> LookupTable {
    let path = read_path(section, "path");
    let key = section.text("key");
    let null_values = section.texts("null_values").unwrap_or_else(|| vec![String::new()]);
    let dialect = read_dialect(section);
    let mut notation = Notation::read(section);
    let mut optional_columns = BTreeSet::new();
    let columns = section.sections("columns", |s| {
        notation.peek_precision(s);
        let column = Column { name: s.text("name"), kind: read_column_type(s, "type").unwrap_or(Type::Text) };
        notation.read_column(s, &column);
        if s.boolean("optional") {
            optional_columns.insert(column.name.clone());
        }
        column
    });

    if columns.is_empty() {
        section.report("columns", "must list at least one column");
    }
    let mut names = BTreeSet::new();
    for column in columns.iter().filter(|column| !names.insert(&column.name)) {
        section.report("columns", format!("column `{}` is declared twice", column.name));
    }

    LookupTable {
        name: name.to_owned(),
        path,
        key,
        columns,
        null_values,
        dialect,
        notation,
        optional_columns,
        settle_time: section.duration("settle_time"),
    }
}

pub(crate) fn read_join(
    section: &mut Section<'_>,
    columns: &[Column],
    tables: &[LookupTable],
) -> Option<Join> {
    let name = section.text("join");
    let table = tables.iter().find(|table| table.name == name);
    if table.is_none() && !name.is_empty() {
        section.report("join", format!("unknown table; declare it in [tables.{name}] ({STREAM_JOIN_HINT})"));
    }

    let on = section.optional_text("on").or_else(|| Some(table?.key.clone())).unwrap_or_default();
    let missing = section.choice("missing", &ON_MISSING);
    let table = table?.clone();
    let Some(on) = columns.iter().find(|column| column.name == on).cloned() else {
        section.report("on", format!("unknown column `{on}`{}", expr::available_columns(columns)));
        return None;
    };

    for column in &table.columns {
        if columns.iter().any(|existing| existing.name == column.name) {
            section
                .report("join", format!("column `{}` exists in both the table and the stream", column.name));
        }
    }
    Some(Join { table, on, missing })
}
