//! Namespaces that last as long as a script waits for the end of its standard input.

use std::ffi::OsStr;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use anyhow::Context;

/// Returns a command that inherits none of the test's environment.
pub(super) fn clean_command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env_clear().stdin(Stdio::null());
    command.envs([("PATH", "/run/bin:/usr/sbin:/usr/bin:/sbin:/bin"), ("HOME", "/srv"), ("NO_COLOR", "1")]);
    command
}

pub(super) struct Namespaces {
    holder: Child,
    /// The script's process ID, as the test sees it.
    pub(super) pid: u32,
}

impl Namespaces {
    /// Runs a script under `unshare`, and waits until it prints its process ID. It sees the mounts of `parent`.
    pub(super) fn create(
        parent: Option<&Self>,
        flags: &[&str],
        script: &str,
        arguments: &[&OsStr],
    ) -> anyhow::Result<Self> {
        let mut command = clean_command(if parent.is_some() { "nsenter" } else { "unshare" });
        if let Some(parent) = parent {
            command.arg(format!("--mount=/proc/{}/ns/mnt", parent.pid)).arg("unshare");
        }
        command.args(flags).args(["bash", "-c", script, "tepui-hosts"]).args(arguments);
        // A signal to the test's process group must not prevent the cleanup.
        command.process_group(0).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut namespaces = Self { holder: command.spawn().context("start unshare")?, pid: 0 };

        let mut line = String::new();
        BufReader::new(namespaces.holder.stdout.take().unwrap()).read_line(&mut line)?;
        namespaces.pid = line.trim().parse().context("set up the namespaces")?;
        Ok(namespaces)
    }

    pub(super) fn network(&self) -> PathBuf {
        format!("/proc/{}/ns/net", self.pid).into()
    }

    pub(super) fn working_dir(&self) -> PathBuf {
        format!("/proc/{}/cwd", self.pid).into()
    }

    /// Runs `ip` commands, one per line, in the network namespace.
    pub(super) fn configure_network(&self, commands: &str) -> anyhow::Result<()> {
        self.run_in_network(&["ip", "-batch", "-"], commands)
    }

    /// Runs `nft` commands, one per line, in the network namespace.
    pub(super) fn configure_filters(&self, commands: &str) -> anyhow::Result<()> {
        self.run_in_network(&["nft", "--file", "-"], commands)
    }

    fn run_in_network(&self, program: &[&str], commands: &str) -> anyhow::Result<()> {
        let mut command = clean_command("nsenter");
        command.arg(format!("--net={}", self.network().display())).args(program);
        let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        writeln!(child.stdin.take().unwrap(), "{commands}")?;

        let output = child.wait_with_output()?;
        anyhow::ensure!(
            output.status.success(),
            "{} {commands}: {}",
            program[0],
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(())
    }
}

impl Drop for Namespaces {
    fn drop(&mut self) {
        // Waiting closes the script's standard input.
        let _exited = self.holder.wait();
    }
}
