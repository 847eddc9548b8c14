//! A PostgreSQL server on a host of its own.

use std::path::PathBuf;
use std::sync::Arc;

use anyhow::Context;
use tepui_testkit::find_postgres_dir;
use tepui_testkit::hosts::{Host, Site};

use super::wait_for;

/// PostgreSQL refuses to run as root.
const UNPRIVILEGED: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";

pub(super) struct Database {
    pub(super) host: Host,
    bin_dir: PathBuf,
}

impl Database {
    pub(super) async fn start(site: &Arc<Site>) -> anyhow::Result<Self> {
        // A directory on `PATH` may have links to the server's programs, but none to `psql`.
        let found = find_postgres_dir().context("PostgreSQL is not installed; see .ci/postgres")?;
        let server = found.join("postgres").canonicalize()?;
        let bin_dir = server.parent().context("the server's directory")?.to_owned();

        let bin = bin_dir.display();
        let mut host = Host::boot(site, 11)?;
        host.run(&format!(
            "install -d -o 65534 data
             {UNPRIVILEGED} '{bin}/initdb' -D data --username=tepui --encoding=UTF8 --no-sync
             echo 'host all all samenet trust' >> data/pg_hba.conf
             echo 'track_commit_timestamp = on' >> data/postgresql.conf"
        ))?;
        host.start("postgres", &format!("{UNPRIVILEGED} '{bin}/postgres' -D data -h {} -k /tmp", host.ip()))?;

        let database = Self { host, bin_dir };
        wait_for("PostgreSQL", async || database.query("select 1")).await?;
        Ok(database)
    }

    pub(super) fn url(&self) -> String {
        format!("postgres://tepui@{}/postgres", self.host.address())
    }

    /// Returns the rows of a query as CSV lines, with times in UTC.
    pub(super) fn query(&self, sql: &str) -> anyhow::Result<Vec<String>> {
        let psql = self.bin_dir.join("psql");
        let output =
            self.host.run(&format!("PGTZ=UTC '{}' {} --csv -t -c \"{sql}\"", psql.display(), self.url()))?;
        Ok(output.lines().map(str::to_owned).collect())
    }
}
