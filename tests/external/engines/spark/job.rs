//! Submission of the scenarios' Spark programs, the files that control them, and the recount of their words.

use std::collections::BTreeMap;
use std::path::PathBuf;

use anyhow::Context;
use serde::de::DeserializeOwned;
use tokio::process::Command;

use crate::harness::{self, Cluster, Task};

pub(super) type Counts = BTreeMap<String, usize>;

pub(super) const BATCH_JOB: &str = "tests/external/engines/spark/batch_job.py";
pub(super) const ROUND_WORDS: usize = 1000;

/// An application, and the directory that is its first argument.
pub(super) struct Job {
    pub(super) name: &'static str,
    pub(super) dir: PathBuf,
}

impl Job {
    pub(super) fn new(cluster: &Cluster, name: &'static str) -> anyhow::Result<Self> {
        let dir = PathBuf::from(cluster.path(name));
        std::fs::create_dir(&dir)?;
        Ok(Self { name, dir })
    }

    pub(super) async fn submit(
        &self,
        cluster: &Cluster,
        options: &[&str],
        program: &str,
        arguments: &[&str],
    ) -> anyhow::Result<()> {
        let mut command = cluster.tepui_command();
        self.add_options(command.args(["spark", "submit"]), options);
        cluster.output(command.arg(harness::source(program)).arg(&self.dir).args(arguments)).await.map(drop)
    }

    /// Returns one of Spark's own commands in client mode.
    pub(super) async fn build_client(
        &self,
        cluster: &Cluster,
        script: &str,
        options: &[&str],
    ) -> anyhow::Result<Command> {
        let jar = cluster.tepui(&["spark", "jar"]).await?;
        let mut command = cluster.command(format!("{}/bin/{script}", cluster.engine.home()));
        command.args(["--master", &format!("spark+tepui://{}", cluster.masters()), "--jars", jar.trim()]);
        self.add_options(command.env_remove("TEPUI_MASTERS"), options);
        Ok(command)
    }

    /// Starts the batch job in client mode.
    pub(super) async fn spawn(&self, cluster: &Cluster, options: &[&str]) -> anyhow::Result<()> {
        let mut command = self.build_client(cluster, "spark-submit", options).await?;
        cluster.spawn(self.name, command.arg(harness::source(BATCH_JOB)).arg(&self.dir))
    }

    /// An option that starts with `spark.` is a setting.
    fn add_options(&self, command: &mut Command, options: &[&str]) {
        command.args(["--name", self.name]);
        command.args(["--properties-file", &harness::source("tests/external/engines/spark/spark.conf")]);
        command.args(["--py-files", &harness::source("tests/external/engines/spark/job_files.py")]);
        for option in options {
            command.args(option.starts_with("spark.").then_some("--conf")).arg(option);
        }
    }

    pub(super) fn write(&self, file: &str, text: &str) -> anyhow::Result<()> {
        std::fs::write(self.dir.join("next"), text)?;
        Ok(std::fs::rename(self.dir.join("next"), self.dir.join(file))?)
    }

    pub(super) fn remove(&self, file: &str) -> anyhow::Result<()> {
        Ok(std::fs::remove_file(self.dir.join(file))?)
    }

    pub(super) fn read<T: DeserializeOwned>(&self, file: &str) -> anyhow::Result<Option<T>> {
        Ok(std::fs::read(self.dir.join(file)).ok().map(|bytes| serde_json::from_slice(&bytes)).transpose()?)
    }

    pub(super) async fn wait_for_file(&self, cluster: &Cluster, file: &str) -> anyhow::Result<()> {
        cluster.wait_until(&format!("{}/{file}", self.name), async || Ok(self.dir.join(file).exists())).await
    }

    /// Gives the batch job a round of words. Its Spark tasks run until [`Self::finish_round`].
    pub(super) fn begin_round(&self, round: usize) -> anyhow::Result<()> {
        self.write("hold", "")?;
        self.write(&format!("{round}.in"), &generate_words(round))
    }

    pub(super) async fn finish_round(&self, cluster: &Cluster, round: usize) -> anyhow::Result<()> {
        self.remove("hold")?;
        let file = format!("{round}.out");
        self.wait_for_file(cluster, &file).await?;
        assert_eq!(self.read(&file)?, Some(recount(&generate_words(round))));
        Ok(())
    }

    /// Waits until the batch job has exactly `count` executors, each of which has started a Spark task.
    pub(super) async fn wait_for_executors(
        &self,
        cluster: &Cluster,
        count: usize,
    ) -> anyhow::Result<Vec<Task>> {
        let executors = cluster.wait_for_tasks(self.name, count).await?;
        for executor in &executors {
            self.wait_for_file(cluster, &executor.id).await?;
        }
        Ok(executors)
    }
}

/// Returns an archive with the layout of a binary distribution, whose top directory is `spark-bin`.
pub(super) async fn build_distribution(cluster: &Cluster) -> anyhow::Result<String> {
    let archive = cluster.path("spark.tar");
    let arguments = ["-chf", &archive, "-C", &cluster.engine.home(), "--transform=s,^,spark-bin/,"];
    cluster.output(cluster.command("tar").args(arguments).args(["bin", "jars", "python"])).await?;
    Ok(archive)
}

pub(super) fn generate_words(round: usize) -> String {
    let words: Vec<String> =
        (0..ROUND_WORDS).map(|index| format!("w{}\n", (index * index + round) % 37)).collect();
    words.concat()
}

pub(super) fn recount(words: &str) -> Counts {
    let mut counts = Counts::new();
    words.lines().for_each(|word| *counts.entry(word.to_owned()).or_default() += 1);
    counts
}

/// Returns the leader's record of a live or completed task.
pub(super) async fn find_task(cluster: &Cluster, task: &Task) -> anyhow::Result<tepui_sdk::v1::Task> {
    let tasks = cluster.operator.get_tasks().await?;
    let found = tasks.tasks.into_iter().chain(tasks.completed_tasks).find(|other| {
        other.task_id.as_ref().is_some_and(|id| id.value() == task.id)
            && other.framework_id.as_ref().is_some_and(|id| id.value() == task.framework_id)
    });
    found.with_context(|| format!("no task {}", task.id))
}

#[track_caller]
pub(super) fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "'{part}' is missing from:\n{text}");
}
