//! Classifies PostgreSQL errors as transient or permanent, and maps permanent ones to the job file key at fault.

use std::error::Error as _;
use std::io;

use tokio_postgres::Error;
use tokio_postgres::error::DbError;

use super::sql;
use crate::sink::Trouble;

impl From<Error> for Trouble {
    fn from(error: Error) -> Self {
        if let Some(answer) = error.as_db_error() {
            return of_server(answer);
        }
        match error.source() {
            None => Self::Passing(error.to_string()),
            Some(cause) if cause.is::<io::Error>() => Self::Passing(format!("{error}: {cause}")),
            // A client-side error, such as a missing password.
            Some(cause) => Self::refused("sink.url", format!("{error}: {cause}")),
        }
    }
}

fn of_server(answer: &DbError) -> Trouble {
    let mut text = answer.message().to_owned();
    for more in [answer.detail(), answer.where_()].into_iter().flatten() {
        text.push_str("; ");
        text.push_str(more);
    }
    match key(answer.code().code(), answer.table()) {
        Some(key) => Trouble::refused(key, text),
        None => Trouble::Passing(text),
    }
}

/// Returns the job file key at fault for a SQLSTATE. Returns `None` for transient errors, such as a server that is
/// starting, stopping, full or read-only.
fn key(code: &str, table: Option<&str>) -> Option<&'static str> {
    match (code, code.get(..2)?) {
        // No unique index over these columns.
        ("42P10", _) => Some("sink.key"),
        // In the temporary table, only the key columns are NOT NULL.
        ("23502", _) if table == Some(sql::ROWS) => Some("sink.key"),
        // Rejected on connect: failed authorization, or an unknown database.
        (_, "28" | "3D") => Some("sink.url"),
        // Errors in data, constraints, schemas, names and privileges, or raised by views and triggers. 54 and 55000: a
        // value too long for an index, an exhausted sequence, a view that is not insertable.
        ("55000", _) | (_, "0A" | "22" | "23" | "3F" | "42" | "44" | "54" | "P0") => Some("sink.table"),
        _ => None,
    }
}
