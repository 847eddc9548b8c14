//! Allocation of executors: dynamic allocation, quota, eviction, drains and maintenance.

use std::net::Ipv4Addr;

use serde_json::json;
use tepui::cluster::{Options, Placement};
use tepui_sdk::v1::TaskState;

use super::job::{BATCH_JOB, Job, assert_contains, find_task};
use crate::harness::Cluster;

on_both_versions!(dynamic_allocation_grows_from_zero_and_shrinks_to_zero);
async fn dynamic_allocation_grows_from_zero_and_shrinks_to_zero(cluster: &mut Cluster) -> anyhow::Result<()> {
    // Spark releases an idle executor by decommissioning it, or else by having the plugin kill it.
    for (name, decommission) in [("decommissioned", true), ("killed", false)] {
        let job = Job::new(cluster, name)?;
        let options = [
            "spark.dynamicAllocation.enabled=true",
            "spark.dynamicAllocation.executorIdleTimeout=5s",
            "spark.dynamicAllocation.shuffleTracking.timeout=5s",
            &format!("spark.decommission.enabled={decommission}"),
        ];
        job.submit(cluster, &options, BATCH_JOB, &[]).await?;
        job.wait_for_file(cluster, "started").await?;
        assert_eq!(cluster.operator.get_tasks().await?.tasks.len(), 1, "only the driver runs");
        job.begin_round(1)?;
        let executors = job.wait_for_executors(cluster, 2).await?;
        job.finish_round(cluster, 1).await?;
        cluster.wait_for_tasks(name, 0).await?;
        let expected = if decommission { TaskState::TaskFinished } else { TaskState::TaskKilled };
        assert_eq!(find_task(cluster, &executors[0]).await?.state(), expected);
        job.write("stop", "")?;
        cluster.wait_for_finish(name).await?;
        cluster.wait_until_idle().await?;
    }
    Ok(())
}

on_both_versions!(neither_of_two_roles_with_quota_starves);
async fn neither_of_two_roles_with_quota_starves(cluster: &mut Cluster) -> anyhow::Result<()> {
    let quotas = ["early", "late"].map(|role| json!({"role": role, "guarantees": {"cpus": {"value": 4}}}));
    let call = json!({"type": "UPDATE_QUOTA", "update_quota": {"quota_configs": quotas}});
    let request = reqwest::Client::new().post(format!("http://{}/api/v1", cluster.servers.masters()[0]));
    request
        .header("content-type", "application/json")
        .body(call.to_string())
        .send()
        .await?
        .error_for_status()?;

    // Each asks for the whole cluster. Without the quota, the first would get all three agents.
    let jobs = [(Job::new(cluster, "early")?, 2), (Job::new(cluster, "late")?, 1)];
    for (job, executors) in &jobs {
        let role = format!("spark.mesos.role={}", job.name);
        job.spawn(cluster, &[&role, "spark.cores.max=12", "spark.executor.cores=4"]).await?;
        cluster.wait_for_tasks(job.name, *executors).await?;
        job.begin_round(1)?;
        job.finish_round(cluster, 1).await?;
    }
    for (job, executors) in &jobs {
        job.begin_round(2)?;
        job.finish_round(cluster, 2).await?;
        assert_eq!(cluster.tasks(job.name).await?.len(), *executors);
    }
    Ok(())
}

on_both_versions!(an_evicted_executor_is_replaced);
async fn an_evicted_executor_is_replaced(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.tepui(&["policy", "set", "spot", "--preemptible", "true"]).await?;
    let job = Job::new(cluster, "evicted")?;
    job.begin_round(1)?;
    // SIGTERM also ends the Python workers, which costs each running Spark task one attempt.
    let options =
        ["spark.mesos.role=spot", "spark.cores.max=4", "spark.executor.cores=4", "spark.task.maxFailures=2"];
    job.spawn(cluster, &options).await?;
    let first = job.wait_for_executors(cluster, 1).await?.remove(0);

    // Only the executor's agent can meet the guarantee.
    let used = find_task(cluster, &first).await?.agent_id;
    let agents = cluster.operator.get_agents().await?.agents;
    let ids = agents.into_iter().filter_map(|agent| agent.agent_info?.id);
    let others: Vec<_> = ids.filter(|id| Some(id) != used.as_ref()).collect();
    for id in &others {
        cluster.tepui(&["agents", "deactivate", id.value()]).await?;
    }
    cluster.tepui(&["quota", "set", "urgent", "--guarantee", "cpus:4"]).await?;
    cluster.tepui(&["run", "--role", "urgent", "--cpus", "4", "true"]).await?;
    assert_eq!(find_task(cluster, &first).await?.state(), TaskState::TaskKilled);

    for id in &others {
        cluster.tepui(&["agents", "reactivate", id.value()]).await?;
    }
    job.finish_round(cluster, 1).await
}

/// Maintenance applies to a host.
fn use_distinct_hosts(options: &mut Options) {
    options.placements = vec![Placement::default(); options.masters];
    let addresses = (1..=3).map(|number| Ipv4Addr::new(127, 78, 0, number));
    options.placements.extend(addresses.map(|ip| Placement {
        listen: ip,
        advertised: ip,
        ..Placement::default()
    }));
}

on_both_versions!(executors_are_decommissioned_for_maintenance_and_drains, super::use_distinct_hosts);
async fn executors_are_decommissioned_for_maintenance_and_drains(
    cluster: &mut Cluster,
) -> anyhow::Result<()> {
    let job = Job::new(cluster, "moving")?;
    job.begin_round(1)?;
    // Without the harness's SPARK_LOCAL_IP, an executor listens on the address of its agent.
    let options =
        ["spark.cores.max=1", "spark.tepui.decommissionTimeout=600s", "spark.executorEnv.SPARK_LOCAL_IP="];
    job.spawn(cluster, &options).await?;
    let first = job.wait_for_executors(cluster, 1).await?.remove(0);
    let address = cluster.servers.agents().remove(first.agent);
    let host = address.split(':').next().unwrap_or_default();
    cluster.tepui(&["maintenance", "plan", host, "--in", "10mins", "--for", "1hrs"]).await?;

    // The replacement starts while the first executor is still finishing its Spark task.
    let second = job.wait_for_executors(cluster, 2).await?.remove(1);
    assert_ne!(second.agent, first.agent);
    let status = cluster.tepui(&["maintenance", "status"]).await?;
    // One framework has accepted, and none has declined.
    assert_contains(&status.split_whitespace().collect::<Vec<_>>().join(" "), "draining 1 0");
    job.finish_round(cluster, 1).await?;
    cluster.wait_for_replacement(job.name, &first, 1).await?;
    assert_eq!(find_task(cluster, &first).await?.state(), TaskState::TaskFinished);

    let agent_id = find_task(cluster, &second).await?.agent_id.unwrap_or_default();
    cluster.tepui(&["agents", "drain", agent_id.value()]).await?;
    let third = cluster.wait_for_replacement(job.name, &second, 1).await?.remove(0);
    assert!(![first.agent, second.agent].contains(&third.agent), "{third:?}");
    assert_contains(&cluster.task_log(&second), "Finished decommissioning");
    job.begin_round(2)?;
    job.finish_round(cluster, 2).await
}
