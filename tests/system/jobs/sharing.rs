//! A full cluster: claims for large tasks, and preemption for a guarantee.

use anyhow::Result;
use tepui_testkit::eventually;
use tokio::process::Command;

use crate::batch::write_job;
use crate::cluster::{JobCluster, TEPUI, expect_exit};

#[tokio::test]
async fn a_large_task_is_not_starved_by_small_ones() -> Result<()> {
    let cluster = JobCluster::start().await?;
    // The tasks end at different times, so an agent is never empty by chance.
    let command = "echo >> $DIR/small.log; sleep 1.$((TEPUI_TASK_INDEX * 3 % 10))";
    write_job(&cluster, "small", "count = 10000\nresources.cpus = 0.4", command)?;
    write_job(&cluster, "large", "resources.cpus = 1.8", "true")?;
    cluster.run("run small").await?;
    cluster.wait_for_lines("small.log", 8).await?;

    assert_eq!(cluster.json("run large --wait").await?["succeeded"], true);
    let started = cluster.read_sorted_lines("small.log").len();
    cluster.wait_for_lines("small.log", started + 8).await
}

#[tokio::test]
async fn a_guarantee_evicts_preemptible_work_that_still_finishes() -> Result<()> {
    let cluster = JobCluster::start().await?;
    let command = "echo $TEPUI_TASK_ATTEMPT >> $DIR/attempts; until [ -e $DIR/go ]; do sleep 0.05; done";
    write_job(
        &cluster,
        "filler",
        "role = 'research'\ncount = 2\npreemptible = true\nresources.cpus = 1.5",
        command,
    )?;
    cluster.run("run filler").await?;
    cluster.wait_for_lines("attempts", 2).await?;

    let quota = Command::new(TEPUI)
        .args(["quota", "set", "etl", "--guarantee", "cpus:2;mem:1024", "--context", "none", "--masters"])
        .arg(cluster.0.cluster.masters().join(","))
        .kill_on_drop(true)
        .spawn()?;
    expect_exit(quota, 0).await?;
    write_job(&cluster, "report", "role = 'etl'\nresources.cpus = 1.5", "true")?;
    assert_eq!(cluster.json("run report --wait").await?["succeeded"], true);
    cluster.wait_for_output("status filler --role research", "role 'etl' is below its guarantee").await?;
    eventually("the victim's event", || async {
        cluster.0.run(&["events"]).await.ok()?.contains("was preempted for 'report'").then_some(())
    })
    .await?;

    // The guarantee would keep the evicted task waiting until the other one has ended.
    cluster.write("go", "")?;
    cluster.wait_for_output("status filler --role research", "SUCCEEDED").await?;
    cluster.wait_for_lines("attempts", 3).await?;
    assert_eq!(cluster.read_sorted_lines("attempts").concat(), "111");
    Ok(())
}
