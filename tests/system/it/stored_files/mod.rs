//! Checkpoint files and artifacts through backups, recoveries and membership changes, on real processes.

mod backup;
mod membership;
mod scheduled;

use std::fs;
use std::path::PathBuf;

use tepui_streaming::local::published_files;
use tepui_streaming::register::{REGISTER_KEY, Register};
use tepui_testkit::recount;
use tepui_tests::harness::{self, TestCluster, eventually};

use crate::TEPUI;
use crate::streams::fixture::ensure_exactly_once;

/// One row for each record, from keyed state that the masters keep.
const JOB: &str = "name = 'numbers'
    source = { kind = 'generator', records_per_second = 200 }
    window.size = '1s'
    aggregate.keys = ['key']
    aggregate.values = [{ function = 'count', as = 'n' }, { function = 'sum', column = 'amount', as = 'sum' }]
    sink = { kind = 'files', path = 'out' }
    batch.interval_ms = 100
    executors.count = 1";

/// A cluster with a stream whose driver needs an artifact.
struct StreamCluster {
    test: TestCluster,
}

impl StreamCluster {
    async fn start(masters: usize) -> anyhow::Result<Self> {
        Self::submit(harness::start(harness::options(TEPUI, masters, 1)).await?, JOB).await
    }

    async fn submit(test: TestCluster, job: &str) -> anyhow::Result<Self> {
        let cluster = Self { test };
        fs::write(cluster.path("job.toml"), job)?;
        fs::write(cluster.path("table"), "content")?;
        cluster.run("submit job.toml --file table").await?;
        // So that no later submission can upload it again.
        fs::remove_file(cluster.path("table"))?;
        cluster.wait_for_window().await?;
        Ok(cluster)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.test.cluster.dir().join(name)
    }

    /// Returns the standard output of a command, or its standard error as the error.
    async fn run(&self, line: &str) -> anyhow::Result<String> {
        self.test.run(&line.split(' ').collect::<Vec<_>>()).await
    }

    async fn wait_until(
        &self,
        what: &str,
        condition: impl Fn(&Register) -> bool,
    ) -> anyhow::Result<Register> {
        let operator = self.test.operator()?;
        let register = eventually(what, || async {
            let stored = operator.state_get("numbers", REGISTER_KEY).await.ok()?;
            serde_json::from_slice(stored.value()).ok().filter(&condition)
        });
        match register.await {
            Ok(register) => Ok(register),
            Err(error) => Err(error
                .context(self.run("stream status numbers").await?)
                .context(self.test.cluster.log_tails())),
        }
    }

    /// Waits until the windows that are open now have been published.
    async fn wait_for_window(&self) -> anyhow::Result<()> {
        let records = self.wait_until("the register", |_| true).await?.totals.records;
        let closed =
            self.wait_until("more records", |register| register.totals.records > records + 250).await?;
        self.wait_until("more batches", |register| register.committed.batch > closed.committed.batch + 1)
            .await?;
        Ok(())
    }

    async fn stop_and_recount(&self) -> anyhow::Result<()> {
        let records = self.wait_until("the register", |_| true).await?.totals.records;
        self.wait_for_window().await?;
        self.run("stream stop numbers").await?;

        // The recount knows only the layout by batch.
        let copies = self.path("recount/batch=all");
        fs::create_dir_all(&copies)?;
        let mut rows = 0;
        for (number, file) in published_files(&self.path("out"))?.into_iter().enumerate() {
            fs::copy(&file, copies.join(format!("{number:06}.csv")))?;
            rows += fs::read_to_string(file)?.lines().skip(1).count() as u64;
        }
        assert!(rows >= records, "{rows} rows were published of at least {records}");
        ensure_exactly_once(recount("sums", &self.path("recount"), 1, rows))
    }
}
