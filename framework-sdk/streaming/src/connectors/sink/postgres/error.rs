//! Classifies PostgreSQL errors as transient or permanent, and maps permanent ones to the job file key at fault.

use std::error::Error as _;
use std::io;

use tepui_tls::find_tls_error;
use tokio_postgres::Error;
use tokio_postgres::error::DbError;

use super::sql;
use crate::connectors::sink::PublishError;

const CONNECTION_REMEDY: &str = "check the user, database, password and `sslmode`";

impl From<Error> for PublishError {
    fn from(error: Error) -> Self {
        if let Some(db_error) = error.as_db_error() {
            return classify_db_error(db_error);
        }
        if let Some(cause @ rustls::Error::InvalidCertificate(_)) = find_tls_error(&error) {
            let remedy = "set this key to the CA of the server, and use a host that its certificate names";
            return Self::permanent("sink.ca_file", format!("{cause}; {remedy}"));
        }

        match error.source() {
            None => Self::Transient(error.to_string()),
            Some(cause) if cause.is::<io::Error>() => Self::Transient(format!("{error}: {cause}")),
            // A client-side error, such as a missing password.
            Some(cause) => Self::permanent("sink.url", format!("{error}: {cause}; {CONNECTION_REMEDY}")),
        }
    }
}

fn classify_db_error(db_error: &DbError) -> PublishError {
    let mut text = db_error.message().to_owned();
    for detail in [db_error.detail(), db_error.where_()].into_iter().flatten() {
        text.push_str("; ");
        text.push_str(detail);
    }

    match job_key_for(db_error.code().code(), db_error.table()) {
        Some(key) => {
            PublishError::permanent(key, format!("{text}; {}", suggest_remedy(key, db_error.code().code())))
        }
        None => PublishError::Transient(text),
    }
}

/// Returns the job file key at fault for a SQLSTATE. Returns `None` for transient errors, such as a server that is
/// starting, stopping, full or read-only.
fn job_key_for(code: &str, table: Option<&str>) -> Option<&'static str> {
    match (code, code.get(..2)?) {
        // Another client of a pooler has left a prepared statement behind. The next attempt uses another name.
        ("42P05", _) => None,
        // No unique index over these columns.
        ("42P10", _) => Some("sink.key"),
        // In the temporary table, only the key columns are NOT NULL.
        ("23502", _) if table == Some(sql::TEMP_TABLE.trim_matches('"')) => Some("sink.key"),
        // Rejected on connect: failed authorization, or an unknown database.
        (_, "28" | "3D") => Some("sink.url"),
        // Errors in data, constraints, schemas, names and privileges, or raised by views and triggers. 54 and 55000: a
        // value too long for an index, an exhausted sequence, a view that is not insertable.
        ("55000", _) | (_, "0A" | "21" | "22" | "23" | "27" | "2F" | "3F" | "42" | "44" | "54" | "P0") => {
            Some("sink.table")
        }
        _ => None,
    }
}

/// Returns what an operator can do about a permanent error.
fn suggest_remedy(key: &str, code: &str) -> &'static str {
    match (key, code) {
        (_, "42P01") => "create the table, or set `sink.create = true`",
        (_, "3F000") => "create the schema",
        (_, "42703") => "add the column to the table; names are case-sensitive",
        (_, "42501") => "grant the privilege to the user in `sink.url`",
        (_, "42P10") => "create a unique index on exactly these columns",
        ("sink.key", _) => "choose columns that are never null",
        ("sink.url", _) => CONNECTION_REMEDY,
        _ => "change the table so that it accepts the row",
    }
}
