//! Test of the harness itself: a fault that misses its target would let every scenario pass.

use super::{Engine, run};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long; run by .ci/full engines"]
async fn faults_take_effect_and_an_unexpected_failure_ends_a_wait() -> anyhow::Result<()> {
    run(Engine::Spark4, async |cluster| {
        cluster.tepui(&["submit", "--name", "idle", "--", "sh", "-c", "echo ready; sleep 10000"]).await?;
        let first = cluster.kill_driver("idle").await?;
        let second = cluster.wait_for_driver("idle", 2).await?;
        assert!(cluster.pids(&first).is_empty());
        cluster.wait_until("its output", async || Ok(cluster.task_log(&second).contains("ready"))).await?;

        cluster.kill_leader().await?;
        assert_eq!(cluster.wait_for_driver("idle", 2).await?, second);

        cluster.cut_off(second.agent).await?;
        let third = cluster.wait_for_driver("idle", 3).await?;
        assert!(!cluster.pids(&second).is_empty(), "a driver without a lease outlives a partition");
        cluster.heal()?;
        cluster.wait_until("the old driver to exit", async || Ok(cluster.pids(&second).is_empty())).await?;

        cluster.kill_host(third.agent).await?;
        assert!(cluster.pids(&third).is_empty());
        cluster.restart_host(third.agent).await?;
        cluster.wait_for_driver("idle", 4).await?;
        cluster.tepui(&["kill-driver", "idle"]).await?;
        cluster.wait_until_idle().await?;

        cluster.tepui(&["submit", "--name", "broken", "--", "false"]).await?;
        let error = cluster.wait_until("nothing", async || Ok(false)).await.unwrap_err();
        assert!(format!("{error:#}").contains("failed unexpectedly"), "{error:#}");
        Ok(())
    })
    .await
}
