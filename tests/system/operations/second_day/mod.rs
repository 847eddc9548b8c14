//! Tests of reloading, new addresses and disk faults, on servers that are started one by one as an operator would.

mod addresses;
mod disks;
mod reload;

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::Result;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tepui::cluster::CLUSTER_VARIABLE;
use tepui_testkit::{BackgroundProcess, child_process, run_command};
use tepui_tests::harness::{TestBed, eventually, slow_timers};

const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");

/// The working directory of a test's processes, and the masters that its clients contact.
struct Site {
    bed: TestBed,
    masters: String,
}

impl Site {
    fn new(masters: String) -> Result<Self> {
        Ok(Self { bed: TestBed::create()?, masters })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.bed.dir().join(name)
    }

    fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.path(name), text)?)
    }

    /// Returns a command line, in which the word `tepui` stands for the binary under test.
    fn command(&self, line: &str) -> Command {
        let mut words = line.split_whitespace().map(|word| if word == "tepui" { TEPUI } else { word });
        let mut command = child_process::command(words.next().unwrap_or_default());
        command.args(words).current_dir(self.bed.dir()).stdin(Stdio::null());
        command.env("TEPUI_MASTERS", &self.masters).env(CLUSTER_VARIABLE, self.bed.cluster_dir());
        if self.path("m1/admin.toml").exists() && !line.contains("--work-dir") {
            command.env("TEPUI_CLIENT_FILE", self.path("m1/admin.toml"));
        }
        command
    }

    fn start(&self, line: &str) -> Result<BackgroundProcess> {
        BackgroundProcess::spawn(&mut self.command(line), self.path(&tepui_tls::random_id()))
    }

    fn start_master(&self, id: usize, flags: &str) -> Result<BackgroundProcess> {
        self.start(&format!("tepui master --work-dir m{id} {} {flags}", slow_timers().join(" ")))
    }

    /// Runs a command that must succeed, and returns its stdout.
    async fn run(&self, line: &str) -> Result<String> {
        run_command(&mut self.command(line).into()).await?.ensure_success()
    }

    async fn assert_fails(&self, line: &str, expected: &str) {
        let output = run_command(&mut self.command(line).into()).await.expect(line);
        assert!(!output.status.success() && output.stderr.contains(expected), "{output}");
    }

    /// Repeats a command until it succeeds and prints `text`.
    async fn run_until(&self, line: &str, text: &str) -> Result<String> {
        eventually(line, || async { self.run(line).await.ok().filter(|output| output.contains(text)) }).await
    }

    /// Starts a task that runs until the file `hold` is gone, and returns its `tepui run`.
    async fn start_task(&self) -> Result<BackgroundProcess> {
        self.write("hold", "echo task began; while [ -e $0 ]; do sleep 0.1; done; echo task ended")?;
        let run = self.start(&format!("tepui run --name held -- sh {}", self.path("hold").display()))?;
        run.wait_for("task began").await?;
        Ok(run)
    }
}

fn hang_up(process: &BackgroundProcess) -> Result<()> {
    Ok(kill(Pid::from_raw(process.id().try_into()?), Signal::SIGHUP)?)
}

const AGENT: &str =
    "tepui agent --port 0 --isolation posix/cpu,posix/mem --resources cpus:4;mem:4096;disk:1000";
