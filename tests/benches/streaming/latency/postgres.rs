//! A table on a new PostgreSQL server as a stream's sink. Unlike the servers of the tests, this one has fsync on.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Instant;

use anyhow::Context;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, geteuid};
use tempfile::TempDir;
use tepui_testkit::{find_postgres_dir, require_found, reserve_port, run_command};
use tepui_tests::harness::eventually;
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls, Statement};

use super::outputs::{Output, POLL_INTERVAL};
use crate::cluster::create_dir;

/// PostgreSQL refuses to run as root.
const UNPRIVILEGED_ID: u32 = 65534;

pub(super) struct PostgresOutput {
    url: String,
    client: Client,
    select_new: Statement,
    /// The rows are numbered as they are inserted, so a repeated record is a new row.
    last_row: i64,
    _connection: JoinSet<Result<(), tokio_postgres::Error>>,
    _server: Server,
}

impl PostgresOutput {
    /// Reports a skip and returns `None` if PostgreSQL is not installed.
    pub(super) async fn start() -> anyhow::Result<Option<Self>> {
        let Some(bin_dir) = require_found("PostgreSQL (.ci/postgres)", find_postgres_dir()) else {
            return Ok(None);
        };
        let port = reserve_port();
        let server = Box::pin(Server::start(&bin_dir, port)).await?;

        let url = format!("postgres://tepui@127.0.0.1:{port}/postgres");
        let connect = || async { Box::pin(tokio_postgres::connect(&url, NoTls)).await.ok() };
        let (client, connection) =
            eventually("PostgreSQL", connect).await.with_context(|| server.read_log())?;
        let mut running = JoinSet::new();
        running.spawn(connection);

        client.batch_execute("CREATE TABLE records (id bigserial, n bigint NOT NULL)").await?;
        let select_new = client.prepare("SELECT id, n FROM records WHERE id > $1 ORDER BY id").await?;
        Ok(Some(Self { url, client, select_new, last_row: 0, _connection: running, _server: server }))
    }
}

impl Output for PostgresOutput {
    fn describe_sink(&self) -> String {
        format!("sink = {{ kind = 'postgres', url = '{}', table = 'records' }}", self.url)
    }

    async fn read_new(&mut self) -> anyhow::Result<Vec<(u64, Instant)>> {
        tokio::time::sleep(POLL_INTERVAL).await;
        let rows = self.client.query(&self.select_new, &[&self.last_row]).await?;

        let mut records = Vec::new();
        for row in rows {
            self.last_row = row.try_get("id")?;
            let record: i64 = row.try_get("n")?;
            records.push((u64::try_from(record)?, Instant::now()));
        }
        Ok(records)
    }
}

struct Server {
    process: Child,
    dir: TempDir,
}

impl Server {
    async fn start(bin_dir: &Path, port: u16) -> anyhow::Result<Self> {
        let dir = create_dir()?;
        let mut privileges = vec!["--pdeathsig=QUIT".to_owned()];
        if geteuid().is_root() {
            std::os::unix::fs::chown(dir.path(), Some(UNPRIVILEGED_ID), Some(UNPRIVILEGED_ID))?;
            privileges.extend([
                format!("--reuid={UNPRIVILEGED_ID}"),
                format!("--regid={UNPRIVILEGED_ID}"),
                "--clear-groups".to_owned(),
            ]);
        }
        let prepare = |program: &str| {
            let mut command = Command::new("setpriv");
            command.args(&privileges).arg(bin_dir.join(program)).args(["-D", "data"]).current_dir(dir.path());
            command
        };

        let mut initdb = tokio::process::Command::from(prepare("initdb"));
        initdb.args(["--username=tepui", "--auth=trust", "--encoding=UTF8", "--locale=C"]);
        run_command(&mut initdb).await?.ensure_success()?;

        let log = File::create(dir.path().join("log"))?;
        let mut postgres = prepare("postgres");
        postgres.args(["-h", "127.0.0.1", "-p", &port.to_string(), "-k"]).arg(dir.path());
        let process = postgres.stdout(log.try_clone()?).stderr(log).spawn().context("start PostgreSQL")?;
        Ok(Self { process, dir })
    }

    fn read_log(&self) -> String {
        fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Server {
    /// After SIGKILL, the server would leave its shared memory behind.
    fn drop(&mut self) {
        let _exited = kill(Pid::from_raw(self.process.id().cast_signed()), Signal::SIGQUIT);
        let _status = self.process.wait();
    }
}
