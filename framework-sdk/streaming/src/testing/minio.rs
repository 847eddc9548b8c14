//! MinIO server for tests, with one bucket.
//!
//! If MinIO is not installed, its tests are skipped with a message, unless `TEPUI_MINIO_REQUIRED` is `1`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tepui_testkit::child_process;

use crate::job::{Job, edit};

const START_TIMEOUT: Duration = Duration::from_secs(120);
const ANY_JOB: &str = "name = 'a'\nsource.kind = 'generator'\nsink.kind = 'stdout'\ncheckpoint.path = '/'";

/// A running MinIO server.
pub struct Minio {
    dir: TempDir,
    program: PathBuf,
    port: u16,
    tls: bool,
    process: Option<Child>,
}

impl Minio {
    /// The secret key that the server accepts.
    pub const SECRET: &str = "only-for-tests";

    /// Starts a server and waits until it is ready. Returns `None` if MinIO is not installed.
    pub fn start(tls: bool) -> Option<Self> {
        let Some(program) = find_minio() else {
            let required = std::env::var("TEPUI_MINIO_REQUIRED").is_ok_and(|value| value == "1");
            assert!(!required, "MinIO is required and not installed");
            println!("skipped: MinIO is not installed; .ci/minio installs it");
            return None;
        };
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
        let file = |name: &str| self.dir.path().join(name).display().to_string();
        let scheme = if self.tls { "https" } else { "http" };
        let changes = [
            ("checkpoint.path", format!("s3://streams/jobs/{}", job.name)),
            ("checkpoint.endpoint", format!("{scheme}://127.0.0.1:{}", self.port)),
            ("checkpoint.credentials_file", file("credentials")),
            ("checkpoint.ca_file", file("ca.pem")),
        ];
        let changes = changes.map(|(key, text)| (key, text.into()));
        Job::from_toml_str(&edit(job.as_toml(), &changes).unwrap()).unwrap()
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
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).unwrap());
        self.process = Some(child_process::start(command));
        let (job, start) = (self.keep(&Job::from_toml_str(ANY_JOB).unwrap()), Instant::now());
        while let Err(error) = job.checkpoint.location().list() {
            assert!(start.elapsed() < START_TIMEOUT, "{error}\n{}", fs::read_to_string(&log).unwrap());
        }
    }

    /// Kills the process.
    pub fn stop(&mut self) {
        if let Some(mut process) = self.process.take() {
            drop((process.kill(), process.wait()));
        }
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
