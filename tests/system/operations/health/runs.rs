//! Skipped and failed runs of a pipeline show in problems, metrics and the job list, until their remedy is applied.

use anyhow::{Context, Result};
use serde_json::Value;
use tepui_tests::harness::eventually;

use super::{MonitoredCluster, get, list};

#[tokio::test]
async fn a_skipped_run_is_a_problem_until_its_remedy_succeeds() -> Result<()> {
    let site = MonitoredCluster::start().await?;
    submit(&site, "head", "schedule = '* * * * * *'\ncommand = 'sleep 1.5; false'").await?;
    let skipped = site.wait_for_problem("job_skipped", "Job head has missed a run").await?;

    submit(&site, "head", "schedule = '0 0 29 2 *'\ncommand = 'true'").await?;
    site.wait_for_problem("job_failed", "Job head has failed").await?;
    wait_for_skip_gauge(&site, "head", 1).await?;
    for (filter, count) in [("failed=true", 1), ("failed=false", 0), ("state=failed", 0)] {
        let jobs: Value = get(&site.admin, &format!("/tepui/v1/jobs?{filter}")).await?.parse()?;
        assert_eq!(list(&jobs["items"]).len(), count, "{filter}");
    }

    submit(&site, "tail", "after = 'head'\nschedule = '@after'\ncommand = 'true'").await?;
    let remedy = skipped["remedy"].as_str().and_then(|text| text.split('`').nth(1)?.strip_prefix("tepui "));
    let trigger = remedy.context("a command in the remedy")?.replace('\'', "");
    site.run(&format!("{trigger} --wait")).await?;
    while let Some(time) = find_failed_time(&site, "head").await? {
        site.run(&format!("job trigger head --at {time} --wait")).await?;
    }
    site.wait_until_healthy().await?;
    wait_for_skip_gauge(&site, "head", 0).await?;

    site.run("job stop head").await?;
    site.wait_for_problem("job_skipped", "Job tail gets no runs").await?;
    wait_for_skip_gauge(&site, "tail", 1).await?;

    site.run("dismiss --all").await?;
    site.wait_until_healthy().await.map(drop)
}

async fn submit(site: &MonitoredCluster, name: &str, keys: &str) -> Result<()> {
    site.write("step.toml", &format!("name = '{name}'\nkind = 'batch'\nretries = 0\n{keys}"))?;
    site.run("job run step.toml").await.map(drop)
}

async fn find_failed_time(site: &MonitoredCluster, name: &str) -> Result<Option<String>> {
    let status: Value = site.run(&format!("job status {name} --output json")).await?.parse()?;
    Ok(status["summary"]["results"]["failed"]["scheduled_time"].as_str().map(str::to_owned))
}

async fn wait_for_skip_gauge(site: &MonitoredCluster, job: &str, value: u8) -> Result<()> {
    let start = format!("tepui_job_run_skipped{{name=\"{job}\",");
    let end = format!("}} {value}");
    eventually(&format!("{start}{end}"), || async {
        let leader = site.client_of(site.test.cluster.leader().await?).ok()?;
        let metrics = get(&leader, "/metrics").await.ok()?;
        metrics.lines().any(|line| line.starts_with(&start) && line.ends_with(&end)).then_some(())
    })
    .await
}
