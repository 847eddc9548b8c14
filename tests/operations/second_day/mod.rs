//! Tests of reloading, new addresses and disk faults, on servers that are started one by one as an operator would.

mod addresses;
mod disks;
mod reload;

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui_testkit::child_process;
use tepui_tests::harness::{WAIT_TIMEOUT, eventually, slow_timers, wait_for_text};

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");

/// The working directory of a test's processes, and the masters that its clients contact.
struct Site {
    dir: tempfile::TempDir,
    masters: String,
}

/// A process that is killed when dropped.
struct Process {
    child: Child,
    output: PathBuf,
}

impl Site {
    fn new(masters: String) -> Result<Self> {
        let dir = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempdir()?;
        Ok(Self { dir, masters })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.path(name), text)?)
    }

    /// Returns a command line, in which the word `tepui` stands for the binary under test.
    fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace().map(|word| if word == "tepui" { TEPUI } else { word });
        let mut command = child_process::command(words.next().unwrap_or_default());
        command.args(words).current_dir(&self.dir).stdin(Stdio::null()).env("TEPUI_MASTERS", &self.masters);
        if self.path("m1/admin.toml").exists() && !line.contains("--work-dir") {
            command.env("TEPUI_CLIENT_FILE", self.path("m1/admin.toml"));
        }
        command
    }

    fn start(&self, line: &str) -> Result<Process> {
        let output = self.path(&tepui_tls::random_id());
        let file = File::create(&output)?;
        Ok(Process { child: self.command(line).stdout(file.try_clone()?).stderr(file).spawn()?, output })
    }

    fn start_master(&self, id: usize, flags: &str) -> Result<Process> {
        self.start(&format!("tepui master --work-dir m{id} {} {flags}", slow_timers().join(" ")))
    }

    /// Runs a command and returns its stdout, or an error with its stderr.
    async fn run(&self, line: &str) -> Result<String> {
        let output = tokio::process::Command::from(self.command(line)).kill_on_drop(true).output();
        let output = tokio::time::timeout(WAIT_TIMEOUT, output).await.with_context(|| line.to_owned())??;
        anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8(output.stdout)?)
    }

    async fn assert_fails(&self, line: &str, expected: &str) {
        let error = self.run(line).await.expect_err(line).to_string();
        assert!(error.contains(expected), "{line}: {error}");
    }

    /// Repeats a command until it succeeds and prints `text`.
    async fn run_until(&self, line: &str, text: &str) -> Result<String> {
        eventually(line, || async { self.run(line).await.ok().filter(|output| output.contains(text)) }).await
    }

    /// Starts a task that runs until the file `hold` is gone, and returns its `tepui run`.
    async fn start_task(&self) -> Result<Process> {
        self.write("hold", "echo task began; while [ -e $0 ]; do sleep 0.1; done; echo task ended")?;
        let run = self.start(&format!("tepui run --name held -- sh {}", self.path("hold").display()))?;
        run.wait_for("task began").await?;
        Ok(run)
    }
}

impl Process {
    async fn wait_for(&self, text: &str) -> Result<String> {
        wait_for_text(&self.output, text).await
    }

    fn hang_up(&self) -> Result<()> {
        Ok(kill(Pid::from_raw(self.child.id().try_into()?), Signal::SIGHUP)?)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        drop((self.child.kill(), self.child.wait()));
    }
}

const AGENT: &str =
    "tepui agent --port 0 --isolation posix/cpu,posix/mem --resources cpus:4;mem:4096;disk:1000";
