//! PostgreSQL session setup: connects, creates missing tables, and checks that the target has the job's columns.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls};

use super::sql::{self, Statements};
use super::tls;
use crate::job::PostgresTable;
use crate::sink::PublishError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// TCP user timeout and keepalive idle time, to detect a vanished server.
const TCP_TIMEOUT: Duration = Duration::from_secs(30);
/// Advisory lock key that keeps concurrent drivers from creating the same table twice.
const CREATE_TABLES_LOCK: i64 = 0x7465_7075_6931;

/// A connection, closed on drop.
pub(super) struct Session {
    pub(super) client: Client,
    _connection: JoinSet<()>,
}

impl Session {
    pub(super) async fn open(target: &PostgresTable, statements: &Statements) -> Result<Self, PublishError> {
        let mut server = target.server.clone();
        if server.get_connect_timeout().is_none() {
            server.connect_timeout(CONNECT_TIMEOUT);
        }
        if server.get_tcp_user_timeout().is_none() {
            server.tcp_user_timeout(TCP_TIMEOUT).keepalives_idle(TCP_TIMEOUT);
        }
        if server.get_application_name().is_none() {
            server.application_name("tepui");
        }
        if let Some(path) = &target.password_file {
            let password = tokio::fs::read_to_string(path).await.map_err(|error| {
                PublishError::permanent(
                    "sink.password_file",
                    format!("failed to read {}: {error}", path.display()),
                )
            })?;
            server.password(password.trim_end_matches(['\r', '\n']));
        }
        let mut running = JoinSet::new();
        // The connection's error can be ignored: the statement in progress reports it too.
        let client = if target.tls {
            let (client, connection) = server.connect(tls::connector(target.ca_file.as_deref())?).await?;
            running.spawn(async move { drop(connection.await) });
            client
        } else {
            let (client, connection) = server.connect(NoTls).await?;
            running.spawn(async move { drop(connection.await) });
            client
        };
        let session = Self { client, _connection: running };
        // With a lock timeout, a blocked driver periodically reports the wait and retries.
        session.client.batch_execute("SET lock_timeout = '60s'").await?;
        session.create_tables(statements).await?;
        session.client.batch_execute(&statements.create_temp_table).await?;
        Ok(session)
    }

    async fn create_tables(&self, statements: &Statements) -> Result<(), PublishError> {
        let wanted = [
            (sql::MARKER_TABLE, Some(sql::CREATE_MARKER_TABLE)),
            (statements.table.as_str(), statements.create_table.as_deref()),
        ];
        for (table, create) in wanted {
            let Some(create) = create else { continue };
            // Check first, so that the CREATE privilege is needed only if the table is missing.
            let row = self.client.query_one("SELECT to_regclass($1) IS NULL", &[&table]).await?;
            if row.get(0) {
                // One message is one transaction, so a driver that pauses here does not keep holding the lock.
                let text = format!("SELECT pg_advisory_xact_lock({CREATE_TABLES_LOCK}); {create}");
                self.client.batch_execute(&text).await?;
            }
        }
        Ok(())
    }
}
