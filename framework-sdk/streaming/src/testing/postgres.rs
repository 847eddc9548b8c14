//! PostgreSQL server for tests.
//!
//! If PostgreSQL is not installed, its tests are reported as skipped.

use std::fs::File;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, User, geteuid};
use tempfile::TempDir;
use tepui_testkit::{Prerequisite, Wait, find_postgres_dir, find_program, require, require_found};
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls, SimpleQueryMessage};

const START_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Postgres {
    dir: TempDir,
    bin_dir: PathBuf,
    port: u16,
    process: Option<Child>,
    pooler: Option<Child>,
}

impl Postgres {
    /// Starts a server and waits until it is ready. Returns `None` if PostgreSQL is not installed.
    pub async fn start() -> Option<Self> {
        if !super::may_start_server() || !require(Prerequisite::Postgres) {
            return None;
        }

        let bin_dir = find_postgres_dir()?;
        let dir = tempfile::tempdir().unwrap();
        if let Some(user) = unprivileged_user() {
            std::os::unix::fs::chown(dir.path(), Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
        }
        let port = tepui_testkit::reserve_port();
        let mut server = Self { dir, bin_dir, port, process: None, pooler: None };
        let output = server
            .command("initdb")
            .args([
                "--username=tepui",
                "--auth-local=trust",
                "--auth-host=scram-sha-256",
                "--encoding=UTF8",
                "--locale=C",
                "--no-sync",
            ])
            .output()
            .unwrap();
        assert!(output.status.success(), "initdb: {}", String::from_utf8_lossy(&output.stderr));
        server.write_file("server.crt", include_str!("tls/server.pem"));
        server.write_file("server.key", include_str!("tls/server.key"));
        server.write_file("ca.pem", include_str!("tls/ca.pem"));
        server.begin().await;
        Some(server)
    }

    /// Starts the process and waits until it accepts connections.
    pub async fn begin(&mut self) {
        let log = File::create(self.dir.path().join("log")).unwrap();
        let port = self.port.to_string();
        let sockets = format!("unix_socket_directories={}", self.dir.path().display());
        let process = self
            .command("postgres")
            .args(["-p", &port, "-c", &sockets, "-c", "listen_addresses=127.0.0.1"])
            .args([
                "-c",
                "fsync=off",
                "-c",
                "max_connections=300",
                "-c",
                "ssl=on",
                "-c",
                "shared_buffers=32MB",
            ])
            .stdout(log.try_clone().unwrap())
            .stderr(log)
            .spawn();
        self.process = Some(process.unwrap());
        self.wait_until_ready(&self.url(), "log").await;
    }

    /// Starts `pgbouncer` in transaction mode and returns its connection string, or `None` if it is not installed. It
    /// rotates its sessions, so that consecutive transactions of a client run in different ones.
    pub async fn start_pooler(&mut self) -> Option<String> {
        let program = find_program("pgbouncer").or_else(|| find_program("/usr/sbin/pgbouncer"));
        let program = require_found("PgBouncer (.ci/postgres)", program)?;

        let port = tepui_testkit::reserve_port();
        let config = format!(
            "[databases]\npostgres = {}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = any\npool_mode = transaction\nserver_round_robin = 1\n",
            self.url()
        );
        self.write_file("pooler.ini", &config);
        let log = File::create(self.dir.path().join("pooler.log")).unwrap();
        self.pooler =
            Some(self.unprivileged_command(&program).arg("data/pooler.ini").stderr(log).spawn().unwrap());
        let url = format!("host=127.0.0.1 port={port} user=tepui dbname=postgres");
        self.wait_until_ready(&url, "pooler.log").await;

        // Overlapping transactions make it open two sessions.
        let (client, _connection) = connect(&url).await.unwrap();
        client.batch_execute("BEGIN").await.unwrap();
        Self::query(&url, "SELECT 1").await;
        client.batch_execute("COMMIT").await.unwrap();
        Some(url)
    }

    async fn wait_until_ready(&self, url: &str, log_name: &str) {
        let wait = Wait::up_to(START_TIMEOUT).every(Duration::from_millis(50));
        while let Err(error) = connect(url).await {
            let log = std::fs::read_to_string(self.dir.path().join(log_name)).unwrap();
            wait.retry(|| format!("{error}: {log}")).await.unwrap();
        }
    }

    /// Stops the process immediately, as in a crash.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            let id = i32::try_from(process.id()).unwrap();
            kill(Pid::from_raw(id), Signal::SIGQUIT).unwrap();
            process.wait().unwrap();
        }
    }

    /// Returns the connection string for its Unix socket.
    pub fn url(&self) -> String {
        format!("host={} port={} user=tepui dbname=postgres", self.dir.path().display(), self.port)
    }

    /// Returns the connection URL for TCP, which requires a password.
    pub fn tcp_url(&self) -> String {
        format!("postgres://tepui@127.0.0.1:{}/postgres", self.port)
    }

    /// Returns the rows of the last statement as text, with `-` for NULL.
    pub async fn query(url: &str, text: &str) -> Vec<Vec<String>> {
        let (client, _connection) = connect(url).await.unwrap();
        let messages = client.simple_query(text).await.unwrap_or_else(|error| panic!("{text}: {error:?}"));
        let rows = messages.into_iter().filter_map(|message| match message {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        });
        rows.map(|row| (0..row.len()).map(|index| row.get(index).unwrap_or("-").to_owned()).collect())
            .collect()
    }

    /// Returns the CA certificate that signed the server's certificate.
    pub fn ca_file(&self) -> PathBuf {
        self.dir.path().join("data/ca.pem")
    }

    fn write_file(&self, name: &str, text: &str) {
        let path = self.dir.path().join("data").join(name);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
        if let Some(user) = unprivileged_user() {
            std::os::unix::fs::chown(&path, Some(user.uid.as_raw()), Some(user.gid.as_raw())).unwrap();
        }
    }

    fn command(&self, program: &str) -> Command {
        let mut command = self.unprivileged_command(&self.bin_dir.join(program));
        command.arg("-D").arg(self.dir.path().join("data"));
        command
    }

    // A server does not run as root, and must not outlive a killed test.
    fn unprivileged_command(&self, program: &Path) -> Command {
        let mut command = Command::new("setpriv");
        command.arg("--pdeathsig=QUIT");
        if let Some(user) = unprivileged_user() {
            command.args([
                format!("--reuid={}", user.uid),
                format!("--regid={}", user.gid),
                "--clear-groups".into(),
            ]);
        }
        command.arg(program).current_dir(self.dir.path());
        command
    }
}

impl Drop for Postgres {
    fn drop(&mut self) {
        if let Some(mut pooler) = self.pooler.take() {
            pooler.kill().unwrap();
            pooler.wait().unwrap();
        }
        self.stop();
    }
}

async fn connect(url: &str) -> Result<(Client, JoinSet<()>), tokio_postgres::Error> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
    let mut running = JoinSet::new();
    running.spawn(async move { drop(connection.await) });
    Ok((client, running))
}

fn unprivileged_user() -> Option<User> {
    let named = |name| User::from_name(name).ok().flatten();
    geteuid().is_root().then(|| named("postgres").or_else(|| named("nobody")).unwrap())
}
