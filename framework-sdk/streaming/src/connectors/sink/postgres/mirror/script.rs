//! The SQL that a mirror adds to the transaction of a batch: truncates, waiting changes, and its new state.

use super::order::OrderedBatch;
use super::store::{KEY_TABLE, MIRROR_TABLE, MirrorStore, TABLES, WAITING_TABLE, encode};
use crate::connectors::sink::postgres::error::UNKNOWN_ROWS_CODE;
use crate::connectors::sink::postgres::inline::{InlineColumn, render_rows};
use crate::connectors::sink::postgres::rejections::{LINES_TABLE, ORDER_DEPENDENT_CODES};
use crate::connectors::sink::postgres::sql::{Statements, TEMP_TABLE, literal, quoted_list};

/// The new states of the batch's keys.
pub(super) const NEW_KEYS: &str = r#"pg_temp."tepui.keys""#;
const NEW_KEY_COLUMNS: [(&str, &str); 6] = [
    ("id", "bytea"),
    ("key", "bytea"),
    ("state", "bytea"),
    ("part", "int"),
    ("message", "bigint"),
    ("is_deleted", "boolean"),
];
/// The keys whose rows a truncate removes.
pub(super) const TRUNCATED_KEYS: &str = r#"pg_temp."tepui.truncated""#;
/// More about each row of [`LINES_TABLE`].
pub(super) const LINE_DETAILS: &str = r#"pg_temp."tepui.details""#;
/// Lends its row type to the stored keys.
const KEY_TYPE: &str = r#"pg_temp."tepui.key""#;
/// How long a mirror that has read its whole topic remembers a deleted key.
const DELETION_RETENTION: &str = "7 days";
/// How many more deleted keys a batch forgets than it can add.
const EXTRA_EXPIRED_KEYS: usize = 1000;

pub(super) fn create_new_keys() -> String {
    let columns = NEW_KEY_COLUMNS.map(|(name, sql_type)| format!("{name} {sql_type}"));
    format!("CREATE TABLE {NEW_KEYS} ({}) ON COMMIT DROP", columns.join(", "))
}

/// Returns a subquery that stands for [`NEW_KEYS`] with these lines.
pub(super) fn render_new_keys(lines: &[&str]) -> String {
    render_rows(&NEW_KEY_COLUMNS.map(|(name, sql_type)| InlineColumn::new(name, sql_type)), None, lines)
}

pub(super) fn create_line_details() -> String {
    format!(
        "CREATE TABLE {LINE_DETAILS} (number bigint PRIMARY KEY, staged bigint, id bytea, part int, message bigint, \
         is_partial boolean, may_wait boolean, change bytea) ON COMMIT DROP"
    )
}

pub(super) fn create_truncated_keys(key: &[String]) -> String {
    format!(
        "CREATE TABLE {TRUNCATED_KEYS} (id bytea) ON COMMIT DROP; \
         CREATE TEMPORARY TABLE {KEY_TYPE} ON COMMIT DROP AS SELECT {} FROM pg_temp.{TEMP_TABLE} WITH NO DATA",
        quoted_list(key.iter().map(String::as_str))
    )
}

/// Creates temporary tables that hide those of the store, for a user who cannot use these.
pub(super) fn create_temporary_store() -> String {
    TABLES
        .map(|(table, columns)| format!("CREATE TABLE pg_temp.{table} ({columns}) ON COMMIT DROP"))
        .join("; ")
}

/// Deletes the rows of the truncated keys. Rows without a stored key may be newer, or be those of another writer.
pub(super) fn truncate(store: MirrorStore, statements: &Statements, deletes_unknown_rows: bool) -> String {
    let id = store.id;
    let table = &statements.table;
    let same_key = statements.match_keys("target", "(fields)");
    let parse_key = format!("SELECT convert_from(key, 'UTF8')::{KEY_TYPE} AS fields");
    let unknown_rows = format!(
        "FROM {table} AS target WHERE NOT EXISTS \
         (SELECT FROM ({parse_key} FROM {KEY_TABLE} WHERE mirror = {id} OFFSET 0) AS known WHERE {same_key})"
    );

    let handle_unknown_rows = if deletes_unknown_rows {
        format!("DELETE {unknown_rows};")
    } else {
        let message = literal(&format!(
            "the source table was truncated, but {table} has rows whose position in the source's log is unknown, \
             because another writer or release wrote them"
        ));
        format!(
            "IF (SELECT count(*) {unknown_rows}) > 0 THEN \
             RAISE USING ERRCODE = '{UNKNOWN_ROWS_CODE}', MESSAGE = {message}; END IF;"
        )
    };

    // The statistics of a new mirror's keys would suggest a nested loop.
    format!(
        "SET LOCAL enable_nestloop = off;
        WITH gone AS (DELETE FROM {KEY_TABLE} WHERE mirror = {id} AND id IN (TABLE {TRUNCATED_KEYS}) RETURNING key)
        DELETE FROM {table} AS target USING ({parse_key} FROM gone OFFSET 0) AS parsed WHERE {same_key};
        {handle_unknown_rows}
        SET LOCAL enable_nestloop TO DEFAULT;"
    )
}

/// Deletes the stored changes, except those at the `kept` places. A full join is never a nested loop.
pub(super) fn clear_waiting(store: MirrorStore, kept: &[u64]) -> String {
    let kept = Vec::from_iter(kept.iter().map(u64::to_string)).join(",");
    format!(
        "DELETE FROM {WAITING_TABLE} WHERE ctid = ANY (ARRAY(SELECT stored.ctid \
         FROM (SELECT ctid, place FROM {WAITING_TABLE} WHERE mirror = {}) AS stored \
         FULL JOIN unnest('{{{kept}}}'::bigint[]) AS kept ON place = kept WHERE kept IS NULL));",
        store.id
    )
}

/// Divides the lines that have failed into those that a later one has replaced, those that wait, and the rejected ones,
/// which stay in [`LINES_TABLE`] under their staged numbers. 22P02 is the error for an unchanged value that is unknown.
pub(super) fn settle_failed_lines(store: MirrorStore, last_place: u64) -> String {
    let id = store.id;
    let lines = format!("pg_temp.{LINES_TABLE}");
    let waits =
        format!("may_wait AND (code IN ({ORDER_DEPENDENT_CODES}) OR (is_partial AND code = '22P02'))");
    format!(
        "ANALYZE {lines} (number, code); ANALYZE {LINE_DETAILS} (number, id); ANALYZE {NEW_KEYS} (id);
        UPDATE {NEW_KEYS} SET key = NULL WHERE id IN
            (SELECT id FROM {lines} JOIN {LINE_DETAILS} USING (number) GROUP BY id HAVING every(code IS NOT NULL));
        DELETE FROM {lines} WHERE number IN (SELECT number FROM
            (SELECT number, bool_or(code IS NULL) OVER (PARTITION BY id ORDER BY number DESC) AS is_settled
            FROM {lines} JOIN {LINE_DETAILS} USING (number)) AS ordered WHERE is_settled);
        INSERT INTO {WAITING_TABLE}
            SELECT {id}, {last_place} + number, part, message, change, CASE WHEN NOT ({waits}) THEN staged END
            FROM {lines} JOIN {LINE_DETAILS} USING (number);
        DELETE FROM {lines} AS lines USING {LINE_DETAILS} AS details WHERE details.number = lines.number AND {waits};
        UPDATE {lines} AS lines SET number = staged
            FROM {LINE_DETAILS} AS details WHERE details.number = lines.number;"
    )
}

/// Stores the states of the batch's keys, which are in `new_keys`, and the summary.
pub(super) fn save_state(
    store: MirrorStore,
    batch: &OrderedBatch,
    new_keys: &str,
    route: &str,
    is_caught_up: bool,
) -> String {
    let id = store.id;
    let mut script = format!(
        "INSERT INTO {KEY_TABLE} AS stored
            SELECT {id}, id, key, part, message, state, CASE WHEN is_deleted THEN now() END FROM {new_keys}
            ON CONFLICT (mirror, id) DO UPDATE SET key = coalesce(excluded.key, stored.key), part = excluded.part,
            message = excluded.message, state = excluded.state, deleted_at = excluded.deleted_at;
        UPDATE {MIRROR_TABLE} SET route = {}, summary = decode('{}', 'hex') WHERE mirror = {id};",
        literal(route),
        encode(&batch.summary)
    );

    if is_caught_up {
        script.push_str(&format!(
            "DELETE FROM {KEY_TABLE} WHERE ctid = ANY (ARRAY(SELECT ctid FROM {KEY_TABLE} WHERE mirror = {id} \
             AND deleted_at < now() - interval '{DELETION_RETENTION}' ORDER BY deleted_at LIMIT {}));",
            batch.keys.len() + EXTRA_EXPIRED_KEYS
        ));
    }
    script
}
