//! MinIO server for tests, with one bucket.
//!
//! If MinIO is not installed, its tests are reported as skipped.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use tempfile::TempDir;
use tepui_testkit::{BackgroundProcess, child_process, require_found};

use crate::language::job::{Job, edit};
use crate::storage::{Disk, StorageLocation};

const ANY_JOB: &str = "name = 'a'\nsource.kind = 'generator'\nsink.kind = 'stdout'\ncheckpoint.path = '/'";

/// A running MinIO server.
pub struct Minio {
    dir: TempDir,
    program: PathBuf,
    port: u16,
    tls: bool,
    process: Option<BackgroundProcess>,
}

impl Minio {
    /// The secret key that the server accepts.
    pub const SECRET: &str = "only-for-tests";

    /// Starts a server and waits until it is ready. Returns `None` if MinIO is not installed.
    pub fn start(tls: bool) -> Option<Self> {
        if !super::may_start_server() {
            return None;
        }

        let program = require_found("MinIO (.ci/minio)", find_minio())?;
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir_all(dir.path().join("data/streams")).unwrap();
        fs::write(dir.path().join("ca.pem"), include_str!("tls/ca.pem")).unwrap();
        if tls {
            fs::write(dir.path().join("public.crt"), include_str!("tls/server.pem")).unwrap();
            fs::write(dir.path().join("private.key"), include_str!("tls/server.key")).unwrap();
        }
        let port = tepui_testkit::reserve_port();
        let mut server = Self { dir, program, port, tls, process: None };
        server.hand_out(Self::SECRET);
        server.begin();
        Some(server)
    }

    /// Writes the credentials file that its jobs read.
    pub fn hand_out(&self, secret: &str) {
        let text = format!("[default]\naws_access_key_id = tepui\naws_secret_access_key = {secret}\n");
        fs::write(self.dir.path().join("credentials"), text).unwrap();
    }

    /// Returns the same job with its checkpoint in this server's bucket.
    pub fn keep(&self, job: &Job) -> Job {
        self.redirect(job, "checkpoint", &format!("jobs/{}", job.name))
    }

    /// Returns the same job with the path of `section` at `prefix` in this server's bucket.
    pub fn redirect(&self, job: &Job, section: &str, prefix: &str) -> Job {
        let file = |name: &str| self.dir.path().join(name).display().to_string();
        let scheme = if self.tls { "https" } else { "http" };
        let changes = [
            (format!("{section}.path"), format!("s3://streams/{prefix}")),
            (format!("{section}.endpoint"), format!("{scheme}://127.0.0.1:{}", self.port)),
            (format!("{section}.credentials_file"), file("credentials")),
            (format!("{section}.ca_file"), file("ca.pem")),
        ];
        let changes = changes.each_ref().map(|(key, text)| (key.as_str(), text.as_str().into()));
        Job::from_toml_str(&edit(job.as_toml(), &changes).unwrap()).unwrap()
    }

    /// Returns the port on loopback.
    pub fn port(&self) -> u16 {
        self.port
    }

    pub(crate) fn location(&self, prefix: &str) -> StorageLocation {
        self.redirect(&Job::from_toml_str(ANY_JOB).unwrap(), "checkpoint", prefix).checkpoint.location()
    }

    /// Writes or replaces an object.
    pub fn put(&self, key: &str, content: &[u8]) {
        Disk::VOLATILE.write_new(&self.location(""), key, content).unwrap();
    }

    /// Copies the published output of the sink at `prefix` into `dir`.
    pub fn download_output(&self, prefix: &str, dir: &Path) {
        let root = self.location(prefix);
        fs::create_dir_all(dir).unwrap();
        for name in root.list().unwrap().iter().filter(|name| !name.starts_with('.')) {
            if name.contains('=') {
                self.download_output(&format!("{prefix}/{name}"), &dir.join(name));
            } else {
                io::copy(&mut root.open(name).unwrap(), &mut File::create(dir.join(name)).unwrap()).unwrap();
            }
        }
    }

    /// Starts the process and waits until it responds.
    pub fn begin(&mut self) {
        let log = self.dir.path().join("log");
        let mut command = child_process::command(&self.program);
        command
            .args(["server", "data", "--certs-dir", ".", "--address", &format!("127.0.0.1:{}", self.port)])
            .envs([("MINIO_ROOT_USER", "tepui"), ("MINIO_ROOT_PASSWORD", Self::SECRET)])
            // `MINIO_CI_CD` allows using the root disk, and reduces memory use.
            .envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off"), ("MINIO_CI_CD", "on")])
            .env("HOME", self.dir.path())
            .current_dir(self.dir.path())
            .stdin(Stdio::null());

        let list = || self.location("jobs/a").list();
        self.process = Some(BackgroundProcess::start_server(command, log, list).unwrap());
    }

    /// Kills the process.
    pub fn stop(&mut self) {
        self.process = None;
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Finds the `minio` executable: where `.ci/minio` installs it in Cargo's target directory, or on the `PATH`.
fn find_minio() -> Option<PathBuf> {
    let (executable, path) = (std::env::current_exe().ok()?, std::env::var_os("PATH").unwrap_or_default());
    let installed = executable.ancestors().skip(2).take(2).map(|dir| dir.join("minio/bin"));
    installed.chain(std::env::split_paths(&path)).map(|dir| dir.join("minio")).find(|file| file.is_file())
}
