//! Scheduled jobs.

use anyhow::Result;

use crate::batch::write_job;
use crate::cluster::JobCluster;

#[tokio::test]
async fn every_scheduled_time_runs_once_across_a_driver_kill() -> Result<()> {
    let cluster = JobCluster::start().await?;
    let schedule =
        "[schedule]\ncron = '* * * * * *'\ntime_zone = 'Asia/Kolkata'\noverlap = 'queue'\nmissed = 'all'";
    write_job(
        &cluster,
        "tick",
        schedule,
        "echo $(date +%s -d $TEPUI_SCHEDULED_TIME) $TEPUI_SCHEDULED_TIME >> $DIR/ticks",
    )?;
    cluster.run("run tick").await?;
    cluster.wait_for_lines("ticks", 1).await?;
    cluster.kill_driver().await?;
    cluster.wait_for_lines("ticks", cluster.read_sorted_lines("ticks").len() + 3).await?;
    let stopped = cluster.json("stop tick --wait").await?;
    assert_eq!(stopped.pointer("/status/summary/next_run_at_ms"), Some(&serde_json::Value::Null));
    let ticks = cluster.read_sorted_lines("ticks");
    for (second, tick) in (ticks[0][..10].parse::<u64>()?..).zip(&ticks) {
        assert!(tick.starts_with(&format!("{second} ")) && tick.ends_with("+05:30"), "{ticks:#?}");
    }
    Ok(())
}
