//! Exchange of unique values: applies rows that block each other in every order, as two that swap their values.
//!
//! One statement deletes these rows and inserts them again, with the values that they had in columns which the job does
//! not write. That equals an update, unless a trigger, a rule or a foreign key acts on the rows.

use std::collections::BTreeSet;

use super::rejections::{LINE_TEXT, LINES_TABLE};
use super::sql::{Statements, TEMP_TABLE, literal, quoted, quoted_list};
use super::unchanged::is_unchanged;

/// Returns a block that applies the last of the lines in `retries` for each key that the table has, and sets
/// `has_accepted`. If any of them fails, it does nothing.
pub(super) fn exchange_values(statements: &Statements, retries: &str, unchanged: &BTreeSet<usize>) -> String {
    if statements.key.is_empty() {
        return String::new();
    }

    let table = &statements.table;
    let table_id = format!("{}::regclass", literal(table));
    let key = quoted_list(statements.key.iter().map(String::as_str));
    let is_upsert = statements
        .deletion
        .as_ref()
        .map_or_else(|| "true".to_owned(), |name| format!("latest.{name} IS NOT TRUE"));
    let matches_target = statements.match_keys("target", "latest");
    let matches_gone = statements.match_keys("gone", "latest");

    let stored = &statements.target_columns.stored;
    let select = |name: &String| {
        let new = format!("latest.{}", quoted(name));
        let old = format!("gone.{}", quoted(name));
        if unchanged.iter().any(|position| statements.staged[*position] == *name) {
            format!("CASE WHEN {} THEN {old} ELSE {new} END", is_unchanged(&new))
        } else if statements.written.contains(name) {
            new
        } else {
            old
        }
    };
    let names = quoted_list(stored.iter().map(String::as_str));
    let values = stored.iter().map(select).collect::<Vec<_>>().join(", ");

    // In `tgtype`, 28 is INSERT, DELETE and UPDATE.
    format!(
        "IF EXISTS (SELECT FROM pg_temp.{LINES_TABLE} WHERE code IN ('23505', '23P01'))
            AND has_table_privilege({table_id}, 'DELETE')
            AND NOT (SELECT relhasrules FROM pg_class WHERE oid = {table_id})
            AND NOT EXISTS (SELECT FROM pg_trigger WHERE NOT tgisinternal AND tgenabled <> 'D' AND tgtype & 28 <> 0
                AND tgrelid IN (WITH RECURSIVE parts (part) AS (SELECT {table_id}::oid
                    UNION SELECT inhrelid FROM pg_inherits JOIN parts ON inhparent = part) TABLE parts))
            AND NOT EXISTS (SELECT FROM pg_constraint WHERE confrelid = {table_id} AND confdeltype <> 'a')
        THEN BEGIN
            WITH latest AS (SELECT DISTINCT ON ({key}) * FROM (SELECT number AS tepui_row, (fields).*
                FROM (SELECT number, {LINE_TEXT}::pg_temp.{TEMP_TABLE} AS fields FROM pg_temp.{LINES_TABLE}
                    WHERE (pass, place) IN (SELECT pass, place FROM ({retries}) AS retries) OFFSET 0) AS parsed)
                AS source ORDER BY {key}, tepui_row DESC),
            gone AS (DELETE FROM {table} AS target USING latest WHERE {is_upsert} AND {matches_target}
                RETURNING target.*),
            back AS (INSERT INTO {table} ({names}) OVERRIDING SYSTEM VALUE
                SELECT {values} FROM latest JOIN gone ON {matches_gone} WHERE (SELECT count(*) FROM gone) >= 0)
            UPDATE pg_temp.{LINES_TABLE} SET code = NULL
                WHERE number IN (SELECT tepui_row FROM latest JOIN gone ON {matches_gone});
            has_accepted := FOUND;
        EXCEPTION WHEN integrity_constraint_violation THEN
            has_accepted := false;
        END; END IF;"
    )
}
