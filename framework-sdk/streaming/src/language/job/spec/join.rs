//! Lookup tables and the `join` operator: their types and validation.

pub(crate) mod changing;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use serde::Serialize;
use tepui_job_file::keys::{Key, KeyGroup, Kind, ValueType};

use self::changing::{TableFeed, TableKind};
use super::directory::{DIALECT_KEYS, Dialect, read_dialect};
use super::kafka::{self, KafkaTopic, Taken};
use super::sink::postgres;
use super::source::NOTATION_KEYS;
use crate::language::job::expr::parser::parse_predicate;
use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::{MAX_COLUMNS, read_column_type, read_path};
use crate::language::job::{Expr, Notation, STREAM_JOIN_HINT, Term, expr};
use crate::language::value::{Column, Type};

const COLUMN_NAMES: ValueType = ValueType::AnyOf(&[ValueType::Text, ValueType::Texts(16)]);
const ON_MISSING: [(&str, Missing); 3] =
    [("null", Missing::Null), ("drop", Missing::Drop), ("bad_record", Missing::BadRecord)];

pub(crate) const KEYS: KeyGroup = KeyGroup {
    reference: "operators",
    keys: &[
        Key::text("join").about("Name of a lookup table"),
        Key::new("on", COLUMN_NAMES)
            .default_note("the table's `key`")
            .about("With `join`: stream columns to match with the key, or with its first columns"),
        Key::text("when")
            .about("With `join`: predicate over the record and a row, which a match must satisfy"),
        Key::text("prefix").about("With `join`: text before the name of each appended column"),
        Key::choice("missing", &ON_MISSING).default_note("the table's `missing`").about(
            "With `join`: `\"null\"` keeps unmatched records, `\"drop\"` drops them, and `\"bad_record\"` \
             leaves them to `source.on_bad_record`",
        ),
    ],
    includes: &[],
};

/// The values of a table's `kind`, each with its keys.
const KINDS: [Kind<Origin>; 3] = [
    Kind { name: "file", keys: &[FILE_KEYS], reader: Origin::File },
    Kind { name: "postgres", keys: &[changing::KEYS, postgres::CONNECTION_KEYS], reader: Origin::Postgres },
    Kind { name: "kafka", keys: &[changing::KEYS, kafka::TABLE_KEYS], reader: Origin::Kafka },
];

pub(crate) const TABLE_KEYS: KeyGroup = KeyGroup {
    reference: "tables",
    keys: &[
        Key::new("kind", ValueType::Kind(&KINDS)).default("file").about("{choices}"),
        Key::new("key", COLUMN_NAMES)
            .required()
            .about("Column or columns that identify a row. In a topic, they are read from the message's key"),
        Key::tables("columns", MAX_COLUMNS)
            .about("Up to {max} columns to append; without any, the table is a set of keys"),
        Key::text("columns[].name").required().about("Column name"),
        Key::text("columns[].type").default_note("`\"text\"`").about("A [column type](types.md)"),
        Key::boolean("columns[].optional").about("The table may lack the column"),
        Key::texts("null_values", 16)
            .default_note("`[\"\"]` for a file, else `[]`")
            .about("Up to {max} field values that mean null"),
        Key::choice("missing", &ON_MISSING).default("null").about(
            "Default of its joins. In SQL, `\"bad_record\"` applies to `JOIN`, but not to `LEFT JOIN`",
        ),
    ],
    includes: &[NOTATION_KEYS],
};

const FILE_KEYS: KeyGroup = KeyGroup {
    reference: "tables",
    keys: &[
        Key::path("path").required().about(
            "CSV, TSV, JSON Lines or Parquet file, by its extension (CSV if unknown); may be compressed",
        ),
        Key::duration("settle_time", Duration::ZERO, Duration::from_secs(3600)).default("1s").about(
            "How long a changed file must rest [before it is used](../streaming/jobs.md#lookup-joins); up \
             to {max}. `\"0s\"` turns these checks off",
        ),
    ],
    includes: &[DIALECT_KEYS],
};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Origin {
    File,
    Postgres,
    Kafka,
}

/// A file, a PostgreSQL table or a topic with one row per key. Every executor loads it in full.
#[derive(Clone, Debug)]
pub struct LookupTable {
    pub name: String,
    /// Empty unless the table is a file.
    pub path: PathBuf,
    /// The table's key column, or the first of them.
    pub key: String,
    pub further_keys: Vec<String>,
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
    /// Whether the table declares no `columns`. In a join that keeps unmatched records, `columns` is then its key.
    pub has_only_key: bool,
    /// The default of its joins.
    pub missing: Missing,
    /// `None` for a file.
    pub feed: Option<TableFeed>,
}

/// A lookup join: appends the columns of each table row whose key equals the values of stream columns.
#[derive(Clone, Debug)]
pub struct Join {
    pub table: LookupTable,
    /// The stream column to join on. The table's key is parsed as the same type.
    pub on: Column,
    pub missing: Missing,
    /// The stream columns for the table's further keys, or for the first of those.
    pub further_on: Vec<Column>,
    /// A predicate over the output columns. A row that fails it is no match.
    pub condition: Option<Expr>,
    /// Precedes the name of each appended column.
    pub prefix: String,
}

impl LookupTable {
    pub(crate) fn list_keys(&self) -> Vec<&str> {
        std::iter::once(&self.key).chain(&self.further_keys).map(String::as_str).collect()
    }

    /// Returns the first columns of the key, with the types of the stream columns that are matched with them.
    pub(crate) fn type_keys(&self, kinds: impl Iterator<Item = Type>) -> Vec<Column> {
        self.list_keys()
            .into_iter()
            .zip(kinds)
            .map(|(key, kind)| Column { name: key.to_owned(), kind })
            .collect()
    }

    pub(crate) fn find_column(&self, name: &str) -> Option<usize> {
        self.columns.iter().position(|column| column.name == name)
    }

    pub(crate) fn list_columns(&self, prefix: &str) -> Vec<Column> {
        let rename = |column: &Column| Column { name: format!("{prefix}{}", column.name), kind: column.kind };
        self.columns.iter().map(rename).collect()
    }
}

impl Join {
    pub(crate) fn matched_columns(&self) -> impl Iterator<Item = &Column> {
        std::iter::once(&self.on).chain(&self.further_on)
    }

    /// Returns whether only a part of the key is matched, so that a record can have several rows.
    pub(crate) fn fans_out(&self) -> bool {
        self.further_on.len() < self.table.further_keys.len()
    }

    /// Returns the names of those stream `columns` that decide about a match.
    pub(crate) fn list_inputs<'a>(&'a self, columns: &'a [Column]) -> Vec<&'a str> {
        let tested =
            self.condition.iter().flat_map(|test| Term::Predicate(Box::new(test.clone())).list_inputs());
        let inputs = self.matched_columns().chain(tested.filter_map(|index| columns.get(index)));
        inputs.map(|column| column.name.as_str()).collect()
    }

    pub(crate) fn list_outputs(&self) -> Vec<Column> {
        self.table.list_columns(&self.prefix)
    }
}

/// What happens to a row that has no match in the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Missing {
    /// The appended columns are null.
    Null,
    /// The row is dropped and counted as filtered.
    Drop,
    /// The record is a bad record.
    BadRecord,
}

pub(crate) fn read_table(name: &str, section: &mut Section<'_>) -> LookupTable {
    let origin = section.kind("kind", &KINDS);
    let is_file = origin == Origin::File;
    let path = if is_file { read_path(section, "path") } else { PathBuf::new() };
    let keys = read_names(section, "key");
    if keys.iter().collect::<BTreeSet<_>>().len() < keys.len() {
        section.report("key", "lists a column twice");
    }

    // CSV can only express null as an empty field.
    let default_nulls = if is_file { vec![String::new()] } else { Vec::new() };
    let null_values = section.texts("null_values").unwrap_or(default_nulls);
    let dialect = if is_file { read_dialect(section) } else { Dialect::default() };
    let declares_key_format = origin == Origin::Kafka && section.has("key_format");
    let mut topic = (origin == Origin::Kafka).then(|| KafkaTopic::read_messages(section));
    let mut notation = Notation::read(section);
    let mut optional_columns = BTreeSet::new();
    let columns = section.sections("columns", |s| {
        notation.peek_precision(s);
        let column = Column { name: s.text("name"), kind: read_column_type(s, "type").unwrap_or(Type::Text) };
        notation.read_column(s, &column);
        if s.boolean("optional") {
            optional_columns.insert(column.name.clone());
        }
        if let Some(topic) = &mut topic {
            let part = if keys.contains(&column.name) { Taken::Key } else { Taken::Value };
            topic.taken.push(part);
            topic.decoding.read_column(s, column.kind, part, topic.format);
        }
        column
    });

    let mut names = BTreeSet::new();
    for column in columns.iter().filter(|column| !names.insert(&column.name)) {
        section.report("columns", format!("column `{}` is declared twice", column.name));
    }

    let kind = match origin {
        Origin::File => None,
        Origin::Postgres => Some(TableKind::Postgres(Box::new(postgres::read_connection(section, &columns)))),
        Origin::Kafka => topic.map(|topic| TableKind::Kafka(Box::new(topic))),
    };
    if let Some(kind) = &kind {
        kind.check(section, &keys, &columns);
    }

    LookupTable {
        name: name.to_owned(),
        path,
        key: keys.first().cloned().unwrap_or_default(),
        further_keys: keys.into_iter().skip(1).collect(),
        has_only_key: columns.is_empty(),
        columns,
        null_values,
        dialect,
        notation,
        optional_columns,
        settle_time: if is_file { section.duration("settle_time") } else { Duration::ZERO },
        missing: section.choice("missing", &ON_MISSING),
        feed: kind.map(|kind| TableFeed::read(section, kind, declares_key_format)),
    }
}

pub(crate) fn read_join(
    section: &mut Section<'_>,
    columns: &[Column],
    tables: &[LookupTable],
    context: &expr::Context,
) -> Option<Join> {
    let name = section.text("join");
    let table = tables.iter().find(|table| table.name == name);
    if table.is_none() && !name.is_empty() {
        section.report("join", format!("unknown table; declare it in [tables.{name}] ({STREAM_JOIN_HINT})"));
    }

    let on = section.has("on").then(|| read_names(section, "on"));
    let condition = section.optional_text("when");
    let prefix = section.optional_text("prefix").unwrap_or_default();
    let missing = section.optional_choice("missing", &ON_MISSING);
    let mut table = table?.clone();
    let missing = missing.unwrap_or(table.missing);

    let on = on.unwrap_or_else(|| table.list_keys().into_iter().map(str::to_owned).collect());
    let matched = find_matched_columns(section, &on, columns, &table)?;
    // Nothing else would tell the records with a match from the others.
    if table.has_only_key && missing == Missing::Null {
        table.columns = table.type_keys(matched.iter().map(|column| column.kind));
    }
    let mut matched = matched.into_iter();
    let on = matched.next()?;

    let appended = table.list_columns(&prefix);
    for Column { name, .. } in &appended {
        if columns.iter().any(|existing| existing.name == *name) {
            section.report(
                "join",
                format!("column `{name}` exists in both the table and the stream; set `prefix`"),
            );
        }
    }

    let output = [columns, appended.as_slice()].concat();
    let condition = condition.and_then(|text| {
        parse_predicate(&text, &output, context)
            .map_err(|error| section.report("when", error.to_string()))
            .ok()
    });
    Some(Join { table, on, missing, further_on: matched.collect(), condition, prefix })
}

fn find_matched_columns(
    section: &mut Section<'_>,
    names: &[String],
    columns: &[Column],
    table: &LookupTable,
) -> Option<Vec<Column>> {
    let keys = table.list_keys();
    if names.len() > keys.len() {
        section.report("on", format!("has more columns than the table's key, which is {}", keys.join(", ")));
    }
    for key in keys.iter().skip(names.len()).filter(|key| table.find_column(key).is_none()) {
        let message =
            format!("has no column for the key `{key}`; add one, or list the key in the table's `columns`");
        section.report("on", message);
    }

    // The fields of such a file would depend on how much of the key a join matches.
    let listed = keys.iter().take(names.len()).skip(1).find(|key| table.find_column(key).is_some());
    if !table.dialect.has_header
        && let Some(key) = listed
    {
        section.report(
            "on",
            format!("matches the key `{key}`, so a table without a header must not list it in `columns`"),
        );
    }

    let mut matched = Vec::new();
    for name in names {
        let Some(column) = columns.iter().find(|column| column.name == *name) else {
            section.report("on", format!("unknown column `{name}`{}", expr::available_columns(columns)));
            return None;
        };
        matched.push(column.clone());
    }
    Some(matched)
}

fn read_names(section: &mut Section<'_>, key: &str) -> Vec<String> {
    if !section.peek(key).is_some_and(toml::Value::is_array) {
        return vec![section.text(key)];
    }

    let names = section.texts(key).unwrap_or_default();
    if names.is_empty() || names.iter().any(String::is_empty) {
        section.report(key, "must list at least one column, and no empty name");
    }
    names
}
