//! MinIO, with one bucket.
//!
//! Where it is not installed, its tests are skipped with a word, unless `TEPUI_MINIO_REQUIRED` is `1`.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tepui_testkit::tied;

use crate::job::{Job, edit};

const PATIENCE: Duration = Duration::from_secs(120);
const ANY_JOB: &str = "name = 'a'\nsource.kind = 'generator'\nsink.kind = 'stdout'\ncheckpoint.path = '/'";

/// One server.
pub struct Minio {
    folder: TempDir,
    program: PathBuf,
    port: u16,
    tls: bool,
    process: Option<Child>,
}

impl Minio {
    /// The one that it accepts.
    pub const SECRET: &str = "only-for-tests";

    /// Returns a server that answers; `None` if it is not installed.
    pub fn start(tls: bool) -> Option<Self> {
        let Some(program) = program() else {
            let required = std::env::var("TEPUI_MINIO_REQUIRED").is_ok_and(|value| value == "1");
            assert!(!required, "MinIO is required and not installed");
            println!("skipped: MinIO is not installed; .ci/minio installs it");
            return None;
        };
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir_all(folder.path().join("data/streams")).unwrap();
        fs::write(folder.path().join("ca.pem"), include_str!("tls/ca.pem")).unwrap();
        if tls {
            fs::write(folder.path().join("public.crt"), include_str!("tls/server.pem")).unwrap();
            fs::write(folder.path().join("private.key"), include_str!("tls/server.key")).unwrap();
        }
        let port = tepui_testkit::reserve_port();
        let mut server = Self { folder, program, port, tls, process: None };
        server.hand_out(Self::SECRET);
        server.begin();
        Some(server)
    }

    /// Writes the file of credentials that its jobs read.
    pub fn hand_out(&self, secret: &str) {
        let text = format!("[default]\naws_access_key_id = tepui\naws_secret_access_key = {secret}\n");
        fs::write(self.folder.path().join("credentials"), text).unwrap();
    }

    /// Returns the same job with its state here.
    pub fn keep(&self, job: &Job) -> Job {
        let file = |name: &str| self.folder.path().join(name).display().to_string();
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

    /// Starts the process, and waits until it answers.
    pub fn begin(&mut self) {
        let log = self.folder.path().join("log");
        let mut command = tied::command(&self.program);
        command
            .args(["server", "data", "--certs-dir", ".", "--address", &format!("127.0.0.1:{}", self.port)])
            .envs([("MINIO_ROOT_USER", "tepui"), ("MINIO_ROOT_PASSWORD", Self::SECRET)])
            // The last one lets it use the disk that the system is on, and less memory.
            .envs([("MINIO_BROWSER", "off"), ("MINIO_UPDATE", "off"), ("MINIO_CI_CD", "on")])
            .env("HOME", self.folder.path())
            .current_dir(self.folder.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log).unwrap());
        self.process = Some(tied::start(command));
        let (job, began) = (self.keep(&Job::from_toml_str(ANY_JOB).unwrap()), Instant::now());
        while let Err(fault) = job.checkpoint.place().names() {
            assert!(began.elapsed() < PATIENCE, "{fault}\n{}", fs::read_to_string(&log).unwrap());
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

/// Where `.ci/minio` installs it, beside the programs that Cargo makes, or on the `PATH`.
fn program() -> Option<PathBuf> {
    let (own, path) = (std::env::current_exe().ok()?, std::env::var_os("PATH").unwrap_or_default());
    let beside = own.ancestors().skip(2).take(2).map(|folder| folder.join("minio/bin"));
    beside.chain(std::env::split_paths(&path)).map(|folder| folder.join("minio")).find(|file| file.is_file())
}
