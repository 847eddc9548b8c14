//! A cluster that tests use through `tepui job`, as a user does.

use std::fs;
use std::path::PathBuf;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tepui_testkit::{finish_command, reserve_port};
use tepui_tests::harness::{self, TestCluster, eventually, stream_processes};
use tokio::process::{Child, Command};

pub(crate) const TEPUI: &str = env!("CARGO_BIN_EXE_tepui-under-test");

pub(crate) struct JobCluster(pub(crate) TestCluster);

impl JobCluster {
    /// Starts a master and two agents, in the racks `a` and `b`.
    pub(crate) async fn start() -> Result<Self> {
        let mut options = harness::options(TEPUI, 1, 2);
        for rack in ["a", "b"] {
            let ports: Vec<_> = (0..8).map(|_| format!("{0}-{0}", reserve_port())).collect();
            let resources = format!("cpus:2;mem:2048;disk:1024;ports:[{}]", ports.join(","));
            options.agent_variants.push((resources, vec![format!("--attributes=rack:{rack}")]));
        }
        Ok(Self(Box::pin(harness::start(options)).await?))
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.0.cluster.dir().join(name)
    }

    /// Writes a file into the directory that commands run in. `$DIR` in the text becomes that directory.
    pub(crate) fn write(&self, name: &str, text: &str) -> Result<()> {
        Ok(fs::write(self.path(name), text.replace("$DIR", &self.0.cluster.dir().to_string_lossy()))?)
    }

    pub(crate) fn read_sorted_lines(&self, name: &str) -> Vec<String> {
        let text = fs::read_to_string(self.path(name)).unwrap_or_default();
        let mut lines: Vec<_> = text.lines().map(str::to_owned).collect();
        lines.sort();
        lines
    }

    pub(crate) async fn wait_for_lines(&self, name: &str, count: usize) -> Result<()> {
        eventually(name, || async { (self.read_sorted_lines(name).len() >= count).then_some(()) }).await
    }

    pub(crate) fn spawn(&self, line: &str, stdout: Stdio) -> Result<Child> {
        let mut command = Command::new(TEPUI);
        command.arg("job").args(line.split(' ')).args([
            "--context",
            "none",
            "--masters",
            &self.0.cluster.masters().join(","),
        ]);
        Ok(command
            .current_dir(self.0.cluster.dir())
            .stdout(stdout)
            .stderr(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?)
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub(crate) async fn run(&self, line: &str) -> Result<String> {
        expect_exit(self.spawn(line, Stdio::piped())?, 0).await.context(line.to_owned())
    }

    /// Runs a command that must exit with 1 and report `message`.
    pub(crate) async fn expect_failure(&self, line: &str, message: &str) -> Result<()> {
        let errors = expect_exit(self.spawn(line, Stdio::piped())?, 1).await.context(line.to_owned())?;
        ensure!(errors.contains(message), "{line}: {errors}");
        Ok(())
    }

    pub(crate) async fn json(&self, line: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.run(&format!("{line} -o json")).await?)?)
    }

    pub(crate) async fn wait_for_output(&self, line: &str, text: &str) -> Result<()> {
        eventually(text, || async { self.run(line).await.ok()?.contains(text).then_some(()) }).await
    }

    pub(crate) async fn kill_driver(&self) -> Result<()> {
        let pid =
            eventually("a driver", || async { stream_processes(self.0.cluster.dir(), "job-driver").pop() })
                .await?;
        Ok(kill(Pid::from_raw(pid), Signal::SIGKILL)?)
    }
}

/// Returns standard output for the exit code 0, and standard error for any other.
pub(crate) async fn expect_exit(child: Child, code: i32) -> Result<String> {
    let output = finish_command(child).await?.ensure_exit_code(code)?;
    Ok(if code == 0 { output.stdout } else { output.stderr })
}
