//! Lookup tables and the `join` operator: their types and validation.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;

use super::directory::{Dialect, read_dialect};
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::{MAX_COLUMNS, read_column_type, read_path};
use crate::language::job::{Notation, STREAM_JOIN_HINT, expr};
use crate::language::value::{Column, Type};

const DEFAULT_SETTLE_TIME: Duration = Duration::from_secs(1);
const MAX_SETTLE_TIME: Duration = Duration::from_secs(3600);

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
    let null_values = section.texts("null_values", 16).unwrap_or_else(|| vec![String::new()]);
    let dialect = read_dialect(section);
    let mut notation = Notation::read(section);
    let mut optional_columns = BTreeSet::new();
    let columns = section.sections("columns", MAX_COLUMNS, |s| {
        notation.peek_precision(s);
        let column = Column { name: s.text("name"), kind: read_column_type(s, "type").unwrap_or(Type::Text) };
        notation.read_column(s, &column);
        if s.boolean("optional", false) {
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
        settle_time: section
            .duration("settle_time", Duration::ZERO, MAX_SETTLE_TIME)
            .unwrap_or(DEFAULT_SETTLE_TIME),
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
    let missing =
        section.choice("missing", &[("null", Missing::Null), ("drop", Missing::Drop)], Some(Missing::Null));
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
