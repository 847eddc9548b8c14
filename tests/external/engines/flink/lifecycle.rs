//! How a Flink job ends, and what the next submission of its name does.

use anyhow::{Context, Result, ensure};
use tepui_proto::tepui::operator::DriverState;

use super::job::{self, NAME, STORAGE, wait_for_progress};
use crate::harness::{self, Engine};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn a_killed_replaced_or_failed_job_resumes_where_it_was() -> Result<()> {
    harness::run(Engine::Flink, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        job::submit_count(cluster, &[]).await?;
        wait_for_progress(cluster, 1).await?;
        let duplicate = job::submit_count(cluster, &[]).await.err().context("submitted twice")?;
        ensure!(format!("{duplicate:#}").contains("already active"), "{duplicate:#}");

        let old = cluster.wait_for_tasks(NAME, 1).await?.remove(0);
        job::submit_count(cluster, &["--replace", "-Dtaskmanager.numberOfTaskSlots=2"]).await?;
        cluster.wait_for_replacement(NAME, &old, 1).await?;
        wait_for_progress(cluster, 2).await?;
        cluster.tepui(&["kill-driver", NAME]).await?;
        job::wait_for_state(cluster, DriverState::DriverKilled).await?;
        cluster.wait_until_idle().await?;

        job::submit_count(cluster, &["-Drestart-strategy.exponential-delay.attempts-before-reset-backoff=1"])
            .await?;
        wait_for_progress(cluster, 1).await?;
        cluster.allow_failures(NAME);
        let poison = job::arm(cluster, "poison")?;
        job::expect_failure(cluster, &["poisoned record"]).await?;
        std::fs::remove_file(poison)?;
        // A submission that never runs must not lose the position.
        job::submit_count(cluster, &["--class", "Misspelled"]).await?;
        job::expect_failure(cluster, &["Misspelled"]).await?;
        let checkpoint = job::status(cluster, "checkpoint").await?;
        job::submit_count(cluster, &["--from-savepoint", "mistyped"]).await?;
        job::wait_for_state(cluster, DriverState::DriverFailed).await?;
        let log = cluster.tepui_command().args(["logs", NAME, "--stderr"]).output().await?;
        ensure!(String::from_utf8_lossy(&log.stdout).contains("mistyped"), "{log:?}");
        ensure!(String::from_utf8_lossy(&log.stderr).contains("failed; add --generation"), "{log:?}");
        assert_eq!(job::status(cluster, "checkpoint").await?, checkpoint);

        job::submit_count(cluster, &[]).await?;
        wait_for_progress(cluster, 1).await?;
        job::arm(cluster, "rename")?;
        cluster.kill_driver(NAME).await?;
        job::expect_failure(cluster, &["had another name"]).await?;

        job::submit_count(cluster, &[]).await?;
        wait_for_progress(cluster, 1).await?;
        job::stop(cluster, &[]).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn a_program_that_returns_without_its_job_keeps_the_checkpoint() -> Result<()> {
    harness::run(Engine::Flink, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        cluster.allow_failures(NAME);
        job::submit_count(cluster, &[]).await?;
        wait_for_progress(cluster, 1).await?;

        job::arm(cluster, "return-early")?;
        cluster.kill_driver(NAME).await?;
        cluster.wait_for_driver(NAME, 3).await?;
        wait_for_progress(cluster, 1).await?;

        job::arm(cluster, "return-early")?;
        job::submit_count(cluster, &["--replace"]).await?;
        job::expect_failure(cluster, &["without starting a streaming job"]).await?;

        job::submit_count(cluster, &[]).await?;
        wait_for_progress(cluster, 1).await?;
        job::stop(cluster, &[]).await.map(drop)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn a_stop_that_a_kill_interrupts_is_completed_without_duplicates() -> Result<()> {
    harness::run(Engine::Flink, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        // Without periodic checkpoints, the savepoint commits all the output, and any replay duplicates it.
        job::submit_count(
            cluster,
            &["-Dexecution.checkpointing.interval=1d", "-Dexecution.checkpointing.min-pause=1d"],
        )
        .await?;
        let is_writing = async || Ok(!job::list(&cluster.path("out"), ".part-")?.is_empty());
        cluster.wait_until("uncommitted output", is_writing).await?;
        let error = cluster.tepui_error(&["flink", "stop", NAME, "--savepoint-dir", "job.jar/x"]).await?;
        ensure!(error.contains("job.jar"), "{error}");

        let fail_point = job::arm(cluster, "hang-in-close")?;
        cluster.spawn("stop", cluster.tepui_command().args(["flink", "stop", NAME]))?;
        cluster.wait_until("the savepoint's commit", async || Ok(!fail_point.exists())).await?;
        job::recount(cluster)?;
        cluster.kill_driver(NAME).await?;
        cluster.wait_for_exit("stop").await?;
        let savepoint = job::stop(cluster, &[]).await?;

        std::fs::rename(savepoint.trim_start_matches("file:"), cluster.path("moved"))?;
        job::submit_count(cluster, &["--from-savepoint", "moved"]).await?;
        wait_for_progress(cluster, 1).await?;
        // The successor must prefer the run's checkpoints to that savepoint.
        let generation = cluster.driver(NAME).await?.generation();
        cluster.tepui(&["restart-driver", NAME]).await?;
        cluster.wait_for_driver(NAME, generation + 1).await?;
        wait_for_progress(cluster, 1).await?;
        job::stop(cluster, &["--drain", "--savepoint-dir", "final"]).await?;
        let error = job::submit_count(cluster, &[]).await.err().context("resumed a drained job")?;
        ensure!(format!("{error:#}").contains("stopped with --drain"), "{error:#}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn a_bounded_job_runs_once_although_its_job_manager_crashes_after_its_end() -> Result<()> {
    harness::run(Engine::Flink, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        cluster.allow_failures(NAME);
        job::arm(cluster, "crash-in-main")?;
        job::arm(cluster, "crash-on-exit")?;
        // The second submission runs the finished job again.
        for generation in [3, 4] {
            job::submit(cluster, &["job.jar", "--", &cluster.path("out"), "100"]).await?;
            cluster.wait_for_finish(NAME).await?;
            assert_eq!((cluster.driver(NAME).await?.generation(), job::recount(cluster)?), (generation, 100));
            job::ensure_nothing_left(cluster).await?;
            std::fs::remove_dir_all(cluster.path("out"))?;
        }
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn task_managers_that_cannot_start_and_unshared_storage_are_reported() -> Result<()> {
    harness::run(Engine::Flink, async |cluster| {
        job::build_jar(cluster, "CountJob").await?;
        cluster.allow_failures("");
        job::submit_count(cluster, &["-Denv.java.opts.taskmanager=-XX:+NoSuchOption"]).await?;
        job::expect_failure(cluster, &["TaskManagers keep failing"]).await?;
        job::ensure_nothing_left(cluster).await?;

        job::submit_count(cluster, &["-Dtaskmanager.memory.process.size=8g"]).await?;
        let is_waiting = async || Ok(job::status(cluster, "warning").await?.contains("mem:8192 free"));
        cluster.wait_until("the shortage", is_waiting).await?;
        ensure!(cluster.tepui(&["flink", "status", NAME]).await?.contains("0 of 1 running"));

        job::submit_count(cluster, &["--replace"]).await?;
        wait_for_progress(cluster, 1).await?;
        ensure!(cluster.tepui(&["flink", "status", NAME]).await?.contains("1 of 1 running"));
        assert_eq!(job::status(cluster, "warning").await?, "");
        // From now on, a new process sees what it would on a host that does not share the directory.
        std::fs::rename(cluster.path(STORAGE), cluster.path("unmounted"))?;
        cluster.tepui(&["flink", "scale", NAME, "2"]).await?;
        let has_warning = async || Ok(job::status(cluster, "warning").await?.contains("all agents share"));
        cluster.wait_until("the warning", has_warning).await?;
        cluster.kill_driver(NAME).await?;
        job::expect_failure(cluster, &["all agents share"]).await
    })
    .await
}
