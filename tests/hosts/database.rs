//! A PostgreSQL server on a host of its own.

use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::{env, fs};

use anyhow::Context;
use tepui_testkit::hosts::{Host, Site};

use super::wait_for;

/// PostgreSQL refuses to run as root.
const UNPRIVILEGED: &str = "setpriv --reuid=65534 --regid=65534 --clear-groups";

/// Returns whether PostgreSQL is installed. Otherwise reports that the test is skipped.
///
/// # Panics
/// It is not, although `TEPUI_POSTGRES_REQUIRED` is set.
pub fn is_postgres_installed() -> bool {
    let Err(error) = find_bin_dir() else { return true };
    assert!(env::var_os("TEPUI_POSTGRES_REQUIRED").is_none(), "{error}");
    let _closed = writeln!(std::io::stderr(), "skipped: {error}");
    false
}

pub(super) struct Database {
    host: Host,
    bin_dir: PathBuf,
}

impl Database {
    pub(super) async fn start(site: &Arc<Site>) -> anyhow::Result<Self> {
        let bin_dir = find_bin_dir()?;
        let bin = bin_dir.display();
        let mut host = Host::boot(site, 11)?;
        host.run(&format!(
            "install -d -o 65534 data
             {UNPRIVILEGED} '{bin}/initdb' -D data --username=tepui --encoding=UTF8 --no-sync
             echo 'host all all samenet trust' >> data/pg_hba.conf"
        ))?;
        host.start("postgres", &format!("{UNPRIVILEGED} '{bin}/postgres' -D data -h {} -k /tmp", host.ip()))?;

        let database = Self { host, bin_dir };
        wait_for("PostgreSQL", async || database.query("select 1")).await?;
        Ok(database)
    }

    pub(super) fn url(&self) -> String {
        format!("postgres://tepui@{}/postgres", self.host.ip())
    }

    /// Returns the rows of a query as CSV lines, with times in UTC.
    pub(super) fn query(&self, sql: &str) -> anyhow::Result<Vec<String>> {
        let psql = self.bin_dir.join("psql");
        let output =
            self.host.run(&format!("PGTZ=UTC '{}' {} --csv -t -c \"{sql}\"", psql.display(), self.url()))?;
        Ok(output.lines().map(str::to_owned).collect())
    }
}

fn find_bin_dir() -> anyhow::Result<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let debian_versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut dirs = debian_versions.map(|version| version.path().join("bin")).chain(env::split_paths(&path));
    dirs.find(|dir| dir.join("initdb").is_file()).context("PostgreSQL is not installed; see .ci/postgres")
}
