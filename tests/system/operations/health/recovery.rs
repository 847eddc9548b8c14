//! Problems that take longer to arise, and the timeline across failovers and restarts.

use std::time::Instant;

use anyhow::Result;
use tepui_tests::harness::{WAIT_TIMEOUT, eventually};

use super::{MonitoredCluster, list, wait_for, wait_for_event};

const WEIGHT_EVENTS: &str = "events?q=weight_changed";

#[tokio::test]
#[ignore = "waits for crash loops and a blocked drain; see .ci/full operations"]
async fn work_that_waits_or_keeps_failing_is_explained() -> Result<()> {
    let mut site = MonitoredCluster::start().await?;
    site.run_service("hog", "sleep 600", 1.3, "constraints = ['rack == b']").await?;
    let tasks = wait_for(&site.admin, "tasks?q=hog&state=running", &|tasks| tasks["total"] == 1).await?;
    site.run_service("daemon", "sleep 600", 1.0, "per_agent = true").await?;
    site.run_service("picky", "sleep 600", 0.1, "constraints = ['rack == c']").await?;
    site.run_service("crash", "exit 7", 0.1, "").await?;
    site.run_service(
        "sick",
        "sleep 600",
        0.1,
        "health = { command = 'false', grace_period = '2s', failures = 1 }",
    )
    .await?;
    site.run("submit --name huge --resources cpus:9;mem:32 -- true").await?;
    site.run("submit --name flaky --supervise --resources cpus:0.1;mem:32 -- false").await?;
    for (kind, text) in [
        ("job_waiting", "Job daemon does not run on every agent. It is missing on 1 agent"),
        ("job_waiting", "Job picky cannot start 1 task. No agent meets the constraint `rack == c`."),
        ("driver_waiting", "No agent is large enough: it needs 9 cpus, and the most on one agent is 2."),
        ("driver_crash_loop", "runs failed: command exited with status 1"),
        ("task_crash_loop", "times: command exited with status 7"),
        ("task_crash_loop", "Job sick fails its health check and is restarted"),
    ] {
        site.wait_for_problem(kind, text).await?;
    }
    wait_for_event(&site.admin, "kind=job&id=crash&q=task_failed").await?;
    site.run_service("crash", "sleep 600", 0.1, "").await?;
    for line in
        ["job stop daemon", "job stop picky", "job stop sick", "kill-driver huge", "kill-driver flaky"]
    {
        site.run(line).await?;
    }
    site.wait_until_healthy().await?;

    site.run(&format!("agents drain {}", tasks["items"][0]["agent_id"].as_str().unwrap())).await?;
    site.wait_for_problem("drain_blocked", ": a service waits").await?;
    site.run("job stop hog").await?;
    site.wait_until_healthy().await?;
    site.test.cluster.kill_agent(0);
    let lost = site.wait_for_problem("agent_disconnected", "is disconnected").await?;
    assert!(lost["what"].as_str().unwrap().contains(lost["object"]["id"].as_str().unwrap()), "{lost}");
    site.test.cluster.start_agent(0)?;
    site.wait_until_healthy().await.map(drop)
}

#[tokio::test]
#[ignore = "waits for several elections; see .ci/full operations"]
async fn the_timeline_times_a_failover_and_survives_a_restart() -> Result<()> {
    let (started, mut site) = (Instant::now(), MonitoredCluster::start().await?);
    // Each master has a timeline of its own. All see this change, whereas an agent can register before one has started.
    site.run("weights set lab 2").await?;
    let before = wait_for(&site.admin, WEIGHT_EVENTS, &|events| events["total"] == 1).await?;
    let old = site.test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    site.test.cluster.kill_master(old);
    let election =
        wait_for_event(&site.admin, &format!("q=failover&after={}", before["cursor"].as_str().unwrap()))
            .await?;
    assert!(
        (1..started.elapsed().as_millis() as u64).contains(&election["duration_ms"].as_u64().unwrap()),
        "{election}"
    );

    site.test.cluster.master_arguments(old).retain(|argument| !argument.starts_with("--disk-low"));
    site.test
        .cluster
        .master_arguments(old)
        .extend(["--disk-low=1000TB", "--disk-full=900TB"].map(str::to_owned));
    site.test.cluster.start_master(old)?;
    site.wait_for_problem("master_disk_full", &format!("Master {} has a full disk", old + 1)).await?;

    let survivor = site.test.cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    (0..3).filter(|master| *master != survivor).for_each(|master| _ = site.test.cluster.kill_master(master));
    site.test.cluster.stop_master(survivor, WAIT_TIMEOUT).await?;
    site.test.cluster.start_master(survivor)?;
    let client = site.client_of(survivor)?;
    wait_for(&client, "cluster", &|cluster| cluster["problems"][0]["kind"] == "no_leader").await?;
    wait_for_event(&client, "q=no_leader").await?;
    wait_for_event(&client, "q=failover").await?;
    wait_for(&client, WEIGHT_EVENTS, &|events| events["total"] == 1).await?;
    wait_for(&client, "overview", &|overview| !list(&overview["history"]).is_empty()).await?;

    // The leader serves the timeline, and the master that was killed may not have saved its own.
    site.test.cluster.start_master(3 - old - survivor)?;
    let transfer = format!("raft transfer {}", survivor + 1);
    eventually("the survivor to lead", || async { site.run(&transfer).await.ok() }).await?;
    wait_for_event(&client, "q=resolved+no+leader").await?;
    wait_for(&client, WEIGHT_EVENTS, &|events| events["total"] == 1).await.map(drop)
}
