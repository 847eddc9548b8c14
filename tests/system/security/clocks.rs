//! Wrong wall clocks in a secure cluster of masters and one agent. A preloaded library shifts them.

use std::fs;

use anyhow::Result;
use serde_json::Value;
use tempfile::TempDir;
use tepui::cluster::{Options, Placement};
use tepui_std_ext::clock::host_time;
use tepui_testkit::hosts::clock::{OFFSET_VARIABLE, build_library, write_offset};
use tepui_testkit::{Prerequisite, require};
use tepui_tests::harness::{self, TestCluster, eventually};

use crate::harness::{TEPUI, User, https};

const DAY_S: i64 = 86_400;
const YEAR_S: i64 = 365 * DAY_S;
const SCHEDULE: &str = "name = 'tick'\nkind = 'batch'\ncommand = 'true'\nschedule.cron = '* * * * * *'";

struct SkewedCluster {
    test: TestCluster,
    admin: User,
    clocks: TempDir,
}

impl SkewedCluster {
    /// The offsets are those of the masters, and then of the agent.
    async fn start<const HOSTS: usize>(offsets_s: [i64; HOSTS]) -> Result<Self> {
        let clocks = tempfile::tempdir()?;
        let library = build_library(clocks.path())?;
        let mut options = Options { secure: true, ..harness::stable_options(TEPUI, HOSTS - 1, 1) };
        for (host, offset_s) in offsets_s.into_iter().enumerate() {
            let file = clocks.path().join(host.to_string());
            write_offset(&file, offset_s)?;

            let variables = [("LD_PRELOAD", &library), (OFFSET_VARIABLE, &file)];
            let environment =
                variables.map(|(name, path)| (name.to_owned(), path.display().to_string())).to_vec();
            options.placements.push(Placement { environment, ..Placement::default() });
        }

        let test = harness::start(options).await?;
        fs::write(test.cluster.dir().join("tick.toml"), SCHEDULE)?;
        Ok(Self { admin: User::admin(&test)?, test, clocks })
    }

    fn set_clocks(&self, offsets_s: [i64; 4]) -> Result<()> {
        for (host, offset_s) in offsets_s.into_iter().enumerate() {
            write_offset(&self.clocks.path().join(host.to_string()), offset_s)?;
        }
        Ok(())
    }

    async fn get(&self, path: &str) -> Option<Value> {
        let cluster = &self.test.cluster;
        let leader = cluster.leader().await?;
        let url = cluster.url(&cluster.masters()[leader]) + path;
        https().ok()?.get(url).bearer_auth(&self.admin.token).send().await.ok()?.json().await.ok()
    }

    async fn wait_for_wrong_clocks(&self, count: usize) -> Result<()> {
        eventually(&format!("{count} wrong clocks"), || async {
            let view = self.get("/tepui/v1/view/cluster").await?;
            let skews = view["problems"].as_array()?.iter().filter(|problem| problem["kind"] == "clock_skew");
            (skews.count() == count).then_some(())
        })
        .await
    }

    /// Waits for a new run whose scheduled time is the true time plus `offset_s`.
    async fn wait_for_run(&self, offset_s: i64) -> Result<()> {
        let from_s = host_time().as_secs().cast_signed() + offset_s;
        let is_new = |run: &Value| {
            run["scheduled_at_ms"]
                .as_i64()
                .is_some_and(|ms| (from_s..from_s + DAY_S / 2).contains(&(ms / 1000)))
        };

        eventually(&format!("a run that is {offset_s} s ahead"), || async {
            let status: Value =
                self.test.run(&["job", "status", "tick", "--output=json"]).await.ok()?.parse().ok()?;
            status["runs"].as_array()?.iter().any(is_new).then_some(())
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn hosts_with_wrong_clocks_work_on_the_agreed_time_and_are_reported() -> Result<()> {
    if !require(Prerequisite::Program("cc")) {
        return Ok(());
    }

    let cluster = SkewedCluster::start([DAY_S, 0, 0, -YEAR_S]).await?;
    cluster.wait_for_wrong_clocks(2).await?;

    // The driver starts on a host whose clock has every certificate expired.
    cluster.set_clocks([YEAR_S, 0, 0, YEAR_S])?;
    cluster.test.run(&["job", "run", "tick.toml"]).await?;
    cluster.wait_for_run(0).await?;

    cluster.set_clocks([0; 4])?;
    cluster.wait_for_wrong_clocks(0).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over a minute; `.ci/full security` runs it"]
async fn a_cluster_recovers_unaided_after_most_masters_had_a_wrong_clock() -> Result<()> {
    if !require(Prerequisite::Program("cc")) {
        return Ok(());
    }

    let cluster = SkewedCluster::start([0; 4]).await?;
    cluster.test.run(&["job", "run", "tick.toml"]).await?;
    for offset_s in [0, YEAR_S, 0, -DAY_S, 0] {
        cluster.set_clocks([offset_s, offset_s, 0, 0])?;
        cluster.wait_for_run(offset_s).await?;
    }
    cluster.wait_for_wrong_clocks(0).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_master_does_not_pass_on_a_time_that_no_agent_confirms() -> Result<()> {
    if !require(Prerequisite::Program("cc")) {
        return Ok(());
    }

    let cluster = SkewedCluster::start([DAY_S, 0]).await?;
    cluster.test.run(&["job", "run", "tick.toml"]).await?;
    cluster.wait_for_wrong_clocks(1).await?;
    cluster.wait_for_run(0).await
}
