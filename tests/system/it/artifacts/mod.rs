//! Uploaded files on real processes: the masters' store, the agents' fetcher, and `--file` for commands and streams.

mod commands;
mod store;
mod streams;

use std::fs;
use std::future::ready;
use std::path::PathBuf;

use anyhow::Context;
use tepui_sdk::artifacts::{self, ArtifactId, LocalFile};
use tepui_sdk::v1::command_info::Uri;
use tepui_testkit::run_command;
use tepui_tests::harness::{self, TestCluster, WAIT_TIMEOUT, eventually};
use tokio::process::Command;

use crate::TEPUI;

/// A cluster, and the working directory of a user.
struct Fixture {
    test: TestCluster,
    home: tempfile::TempDir,
}

impl Fixture {
    async fn start(masters: usize, agents: usize, master_flags: &str) -> anyhow::Result<Self> {
        let mut options = harness::stable_options(TEPUI, masters, agents);
        options.master_args.extend(master_flags.split_whitespace().map(str::to_owned));
        Ok(Self { test: harness::start(options).await?, home: tempfile::tempdir()? })
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> anyhow::Result<ArtifactId> {
        fs::write(self.home.path().join(name), &content)?;
        Ok(ArtifactId::from_content(content.as_ref()))
    }

    async fn upload(&self, name: &str) -> anyhow::Result<Vec<Uri>> {
        Ok(artifacts::upload(&self.test.operator()?, &[LocalFile::new(self.home.path().join(name))?]).await?)
    }

    /// Runs a program as the user, and returns stdout and stderr. If it fails, they are the error.
    async fn run(&self, program: &str, line: &str) -> anyhow::Result<String> {
        let mut command = Command::new(program);
        command.args(line.split(' ')).current_dir(&self.home).kill_on_drop(true);
        command.env("TEPUI_MASTERS", self.test.cluster.masters().join(","));
        command.envs([("TEPUI_PRINCIPAL", "ops"), ("TEPUI_SECRET", "password")]);
        let output = run_command(&mut command).await?;
        let text = output.text();
        anyhow::ensure!(output.status.success(), "{text}");
        Ok(text)
    }

    async fn tepui(&self, line: &str) -> anyhow::Result<String> {
        self.run(TEPUI, line).await
    }

    fn locate(&self, master: usize, id: ArtifactId) -> PathBuf {
        self.test.cluster.master_dir(master).join("artifacts").join(id.to_string())
    }

    fn url(&self, master: usize, id: ArtifactId) -> String {
        format!("http://{}{}", self.test.cluster.masters()[master], id.to_path())
    }

    async fn wait_for_copy(&self, master: usize, id: ArtifactId) -> anyhow::Result<()> {
        let read =
            || fs::read(self.locate(master, id)).ok().map(|content| ArtifactId::from_content(&content));
        let intact = eventually("an intact copy", || ready((read() == Some(id)).then_some(())));
        intact.await.with_context(|| self.test.cluster.log_tails())
    }

    async fn wait_for_deletion(&self, master: usize, id: ArtifactId) -> anyhow::Result<()> {
        eventually("the deletion of a copy", || ready((!self.locate(master, id).exists()).then_some(())))
            .await
    }
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: anyhow::Result<T>, expected: &str) {
    let error = format!("{:#}", result.expect_err(expected));
    assert!(error.contains(expected), "expected {expected:?} in: {error}");
}

fn http() -> reqwest::Result<reqwest::Client> {
    reqwest::Client::builder().no_proxy().pool_max_idle_per_host(0).timeout(WAIT_TIMEOUT).build()
}
