//! SQL statements of the PostgreSQL sink. Identifiers are always quoted, so they match the job file exactly.

use crate::job::PostgresTable;
use crate::value::{Column, Type};

/// With a lock timeout, a blocked driver periodically reports the wait and retries. Commits must be synchronous,
/// because a batch is deleted from staging once it is published. Every level but `off` flushes the WAL and is kept; it
/// is set all the same, so that reloading the server's configuration cannot lower it.
pub(super) const CONFIGURE_SESSION: &str = "SET lock_timeout = '60s'; SELECT set_config('synchronous_commit', \
     coalesce(nullif(current_setting('synchronous_commit'), 'off'), 'on'), false)";
/// Creates the marker table.
pub(super) const CREATE_MARKER_TABLE: &str = "CREATE TABLE IF NOT EXISTS tepui_stream_commit (job text PRIMARY KEY, run text NOT NULL, \
     batch bigint NOT NULL, committed_at timestamptz NOT NULL DEFAULT now())";
pub(super) const MARKER_TABLE: &str = "tepui_stream_commit";
/// Inserts the marker for run $2 of job $1, unless the job already has one.
pub(super) const INSERT_MARKER: &str =
    "INSERT INTO tepui_stream_commit (job, run, batch) VALUES ($1, $2, 0) ON CONFLICT (job) DO NOTHING";
pub(super) const SELECT_MARKER: &str = "SELECT run, batch FROM tepui_stream_commit WHERE job = $1";
/// The temporary table of a connection.
pub(super) const TEMP_TABLE: &str = "tepui_stream_rows";
/// Clears rows that an earlier batch or a failed attempt left in the temporary table.
pub(super) const TRUNCATE_TEMP_TABLE: &str = "TRUNCATE tepui_stream_rows";

/// The statements that depend on the job.
pub(super) struct Statements {
    /// The quoted name of the target table.
    pub(super) table: String,
    /// Creates the target table, if `sink.create` is set.
    pub(super) create_table: Option<String>,
    /// Creates the temporary table with the target's column types. Fails if a column is missing.
    pub(super) create_temp_table: String,
    pub(super) copy: String,
    /// Inserts the rows as batch $3 of run $2 of job $1, and advances the marker.
    pub(super) apply: String,
}

impl Statements {
    /// Builds the statements. `uses_marker` is false only in negative-control tests.
    pub(super) fn new(target: &PostgresTable, columns: &[Column], uses_marker: bool) -> Self {
        let table = target.table.iter().map(|name| quoted(name)).collect::<Vec<_>>().join(".");
        let names = quoted_list(columns.iter().map(|column| column.name.as_str()));
        let key = quoted_list(target.key.iter().map(String::as_str));
        let marked = if uses_marker { "WHERE EXISTS (SELECT FROM marker)" } else { "" };
        // One statement cannot upsert the same key twice, so keep only the last row of each key.
        let (rows, conflict) = if target.key.is_empty() {
            (format!("SELECT {names} FROM tepui_stream_rows {marked}"), String::new())
        } else {
            (
                format!(
                    "SELECT DISTINCT ON ({key}) {names} FROM tepui_stream_rows {marked} \
                     ORDER BY {key}, tepui_row DESC"
                ),
                format!(" ON CONFLICT ({key}) DO {}", conflict_action(target, columns)),
            )
        };
        Self {
            create_table: target.create.then(|| create_table(&table, target, columns)),
            create_temp_table: create_temp_table(&table, &names, &target.key),
            copy: format!("COPY tepui_stream_rows ({names}) FROM STDIN"),
            apply: format!(
                "WITH marker AS (UPDATE tepui_stream_commit SET batch = $3::bigint, committed_at = now() \
                 WHERE job = $1 AND run = $2 AND batch = $3::bigint - 1 RETURNING batch) \
                 INSERT INTO {table} ({names}) {rows}{conflict}"
            ),
            table,
        }
    }
}

fn create_table(table: &str, target: &PostgresTable, columns: &[Column]) -> String {
    let columns: Vec<String> =
        columns.iter().map(|column| format!("{} {}", quoted(&column.name), sql_type(column.kind))).collect();
    let mut parts = columns.join(", ");
    if !target.key.is_empty() {
        parts.push_str(&format!(", PRIMARY KEY ({})", quoted_list(target.key.iter().map(String::as_str))));
    }
    format!("CREATE TABLE IF NOT EXISTS {table} ({parts})")
}

fn create_temp_table(table: &str, names: &str, key: &[String]) -> String {
    let mut text =
        format!("CREATE TEMPORARY TABLE tepui_stream_rows AS SELECT {names} FROM {table} WITH NO DATA");
    if !key.is_empty() {
        text.push_str("; ALTER TABLE tepui_stream_rows ADD COLUMN tepui_row bigserial");
        // A null key never conflicts, so its rows would never be replaced.
        for name in key {
            text.push_str(&format!(", ALTER COLUMN {} SET NOT NULL", quoted(name)));
        }
    }
    text
}

fn conflict_action(target: &PostgresTable, columns: &[Column]) -> String {
    let set: Vec<String> = columns
        .iter()
        .filter(|column| !target.key.contains(&column.name))
        .map(|column| format!("{0} = excluded.{0}", quoted(&column.name)))
        .collect();
    if set.is_empty() { "NOTHING".to_owned() } else { format!("UPDATE SET {}", set.join(", ")) }
}

fn quoted_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    names.map(quoted).collect::<Vec<_>>().join(", ")
}

fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

fn sql_type(kind: Type) -> &'static str {
    match kind {
        Type::Text => "text",
        Type::Int => "bigint",
        Type::Decimal => "numeric",
        Type::Float => "double precision",
        Type::Bool => "boolean",
        Type::Time => "timestamptz",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(key: &[&str]) -> PostgresTable {
        PostgresTable {
            server: tokio_postgres::Config::new(),
            password_file: None,
            tls: false,
            ssl_mode: crate::job::SslMode::Disable,
            ca_file: None,
            table: vec!["a b".into(), "t\"x".into()],
            key: key.iter().map(|name| (*name).to_owned()).collect(),
            create: true,
            overlong_name: None,
        }
    }

    #[test]
    fn names_are_quoted_and_keys_update_the_rest() {
        let columns =
            [("k", Type::Text), ("n", Type::Int)].map(|(name, kind)| Column { name: name.into(), kind });
        let plain = Statements::new(&target(&[]), &columns, true);
        assert_eq!(
            plain.create_table.as_deref(),
            Some("CREATE TABLE IF NOT EXISTS \"a b\".\"t\"\"x\" (\"k\" text, \"n\" bigint)")
        );
        assert!(!plain.apply.contains("CONFLICT") && plain.apply.contains("EXISTS"), "{}", plain.apply);
        let keyed = Statements::new(&target(&["k"]), &columns, true);
        assert!(
            keyed.apply.ends_with("ON CONFLICT (\"k\") DO UPDATE SET \"n\" = excluded.\"n\""),
            "{}",
            keyed.apply
        );
        assert!(keyed.create_table.is_some_and(|text| text.ends_with(", PRIMARY KEY (\"k\"))")));
        let only_keys = Statements::new(&target(&["n", "k"]), &columns, true);
        assert!(only_keys.apply.ends_with("DO NOTHING"), "{}", only_keys.apply);
    }
}
