//! The work that runs through an upgrade, and its recounts.

use std::collections::BTreeSet;
use std::fs;

use anyhow::Context;
use tepui_proto::v1::TaskState;
use tepui_testkit::recount;
use tepui_tests::hosts::{copy, link_or_copy, wait_for};

use super::scenario::Scenario;
use crate::compat::{fixture_root, flink};
use crate::streams::fixture::ensure_exactly_once;

/// As in `steps/tick.toml`.
const TICK_INTERVAL_SECS: u64 = 4;

impl Scenario {
    pub(super) async fn start_workloads(&self) -> anyhow::Result<()> {
        self.run_step("submit_numbers")?;
        if self.release.has_jobs {
            let engines = flink::find_engines().context("find TEPUI_ENGINES_DIR")?;
            link_or_copy(&engines.join("flink").canonicalize()?, &self.shared.join("flink"))?;
            let source = fixture_root().with_file_name("external/engines/flink/CountJob.java");
            copy(&[], &source, &self.cluster().workstation.path("/srv/CountJob.java"))?;

            for step in ["submit_jobs", "build_flink_job", "submit_flink_job"] {
                self.run_step(step)?;
            }
        }
        self.wait_for_progress().await
    }

    /// Waits until every workload has produced something new.
    pub(super) async fn wait_for_progress(&self) -> anyhow::Result<()> {
        self.pipeline.wait_for_new_records().await?;
        let numbers = self.cluster().wait_for_records("numbers", 0).await?.totals.records;
        self.cluster().wait_for_records("numbers", numbers + 1).await?;

        if self.release.has_jobs {
            self.wait_for_lines("ticks", self.read_lines("ticks").len() + 1).await?;
            flink::wait_for_progress(&self.shared.join("count")).await?;
        }
        Ok(())
    }

    /// Returns the IDs of the running drivers, executors, TaskManagers and service instances.
    pub(super) async fn list_lasting_tasks(&self) -> anyhow::Result<BTreeSet<String>> {
        let mut tasks = self.cluster().operator.get_tasks().await?.tasks;
        tasks.retain(|task| task.state() == TaskState::TaskRunning && task.name() != "tick");
        Ok(tasks.into_iter().filter_map(|task| task.task_id?.value).collect())
    }

    /// Notes the tasks that have not survived the restarts of these servers.
    pub(super) async fn note_restarts(
        &mut self,
        servers: &str,
        before: &BTreeSet<String>,
    ) -> anyhow::Result<()> {
        let now = self.list_lasting_tasks().await?;
        let ended: Vec<&String> = before.difference(&now).collect();
        if !ended.is_empty() {
            self.note_disruption(format!("after the upgrade of the {servers}, {ended:?} no longer run"));
        }
        Ok(())
    }

    /// Takes the steps of the page for services, schedules and Flink.
    pub(super) async fn restart_jobs(&self) -> anyhow::Result<()> {
        self.run_step("check_job_drivers")?;
        self.wait_for_progress().await?;
        self.check_volume(1).await?;

        self.run_step("restart_service")?;
        self.check_volume(2).await?;

        let submit = async || self.run_step("replace_flink_job").map(drop);
        flink::replace_job(&self.cluster().operator, submit).await?;
        self.wait_for_progress().await?;
        self.run_step("take_flink_savepoint").map(drop)
    }

    /// Stops all work but the service, and recounts its output.
    pub(super) async fn verify_workloads(&mut self) -> anyhow::Result<()> {
        self.wait_for_progress().await?;
        if self.release.has_jobs {
            self.run_step("stop_jobs")?;
            let rows = flink::recount(&self.shared.join("count"))?;
            let runs = self.verify_schedule()?;
            self.check_volume(2).await?;
            self.report(&format!("{rows} rows of Flink and {runs} scheduled runs, each once"));
        }

        let rows = self.pipeline.verify_table().await?;
        let dead_letters = self.pipeline.verify_dead_letters()?;
        let flights = self.pipeline.count_sent();
        self.report(&format!("{flights} flights in {rows} rows and {dead_letters} dead letters, each once"));
        self.cluster().cli("stream stop flights")?;

        let records = self.stop_numbers("numbers").await?;
        self.verify_numbers("numbers", records)
    }

    /// Stops a stream of `steps/numbers.toml` once all records that it has read by now are in closed windows, and
    /// returns their number.
    pub(super) async fn stop_numbers(&self, name: &str) -> anyhow::Result<u64> {
        let records = self.cluster().wait_for_records(name, 1).await?.totals.records;
        self.cluster().wait_for_records(name, records + 400).await?;
        self.cluster().cli(&format!("stream stop {name}"))?;
        Ok(records)
    }

    /// Checks that such a stream has published its first numbers, each once, and at least `min_records` of them.
    pub(super) fn verify_numbers(&self, name: &str, min_records: u64) -> anyhow::Result<()> {
        let output = self.shared.join(name).join("out");
        let mut rows = 0;
        for file in tepui_streaming::local::published_files(&output)? {
            rows += fs::read_to_string(file)?.lines().skip(1).count() as u64;
        }

        anyhow::ensure!(rows >= min_records, "{name} has published {rows} of at least {min_records} rows");
        ensure_exactly_once(recount("sums", &output, 1, rows))?;
        self.report(&format!("{rows} records of {name}, each once"));
        Ok(())
    }

    /// Checks that the service has started this often, and has found the marks of all earlier starts in its volume.
    pub(super) async fn check_volume(&self, starts: usize) -> anyhow::Result<()> {
        let reports = self.wait_for_lines("db", starts).await?;
        anyhow::ensure!(reports.len() == starts, "the service has not started {starts} times: {reports:?}");

        let mut marks: Vec<&str> = Vec::new();
        for report in &reports {
            marks.extend(report.rsplit(' ').next());
            anyhow::ensure!(*report == marks.join(" "), "the volume has lost data: {reports:?}");
        }
        Ok(())
    }

    fn verify_schedule(&self) -> anyhow::Result<usize> {
        let mut times = Vec::new();
        for line in self.read_lines("ticks") {
            times.push(line.parse::<u64>()?);
        }

        for pair in times.windows(2) {
            anyhow::ensure!(pair[1] == pair[0] + TICK_INTERVAL_SECS, "runs for {pair:?} follow each other");
        }
        Ok(times.len())
    }

    async fn wait_for_lines(&self, file: &str, count: usize) -> anyhow::Result<Vec<String>> {
        let read = async || {
            let lines = self.read_lines(file);
            anyhow::ensure!(lines.len() >= count, "it has {}", lines.len());
            Ok(lines)
        };
        wait_for(&format!("{count} lines in {file}"), read).await
    }

    fn read_lines(&self, file: &str) -> Vec<String> {
        fs::read_to_string(self.shared.join(file)).unwrap_or_default().lines().map(str::to_owned).collect()
    }
}
