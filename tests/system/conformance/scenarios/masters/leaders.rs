//! Scenarios 97–99: the state that a new leader recovers, fencing of a former leader, and frameworks that do not
//! resubscribe.

use std::time::Instant;

use anyhow::Context as _;
use tepui_proto::v1;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::framework_info::capability::Type::PartitionAware;
use tepui_proto::v1::master;
use tepui_proto::v1::scheduler::{Call, call};

use super::failover::{agent_ids, kill_leader, resubscribe, wait_for_successor};
use crate::conformance::Context;
use crate::conformance::scenarios::agents::partitions::wait_for_agents;
use crate::conformance::wire::messages::{
    OptionalId, bare_call, durable, framework_id, info, reconcile, revive, sleeper, task, with_capabilities,
};
use crate::conformance::wire::{Framework, SCHEDULER_PATH};

pub(crate) async fn exact_agents(cx: &mut Context) -> anyhow::Result<()> {
    let before = agent_ids(cx).await?;
    anyhow::ensure!(before.len() == 2, "{before:?}");
    let mut framework = cx.subscribe(with_capabilities(durable("asks"), &[PartitionAware])).await?;
    let agent = framework.run(vec![sleeper("t")]).await?;
    let index = cx.agent_index(&agent).await?;
    cx.wait_for_commit(&framework.id, 1).await?;
    // One agent is absent during the failover. It stays in the registry and is not immediately marked unreachable.
    cx.pause_agent(index);
    let leader = kill_leader(cx).await?;
    let state = cx.http.get_json(&leader, "/state").await?;
    let count = |list: &str| state[list].as_array().map_or(0, Vec::len);
    anyhow::ensure!(count("slaves") + count("recovered_slaves") == 2, "{state}");
    anyhow::ensure!(state["unreachable_slaves"] == 0, "{state}");
    let mut framework =
        resubscribe(cx, &leader, &framework.id, with_capabilities(durable("asks"), &[PartitionAware]))
            .await?;
    framework.call(reconcile(&[("t", Some(&agent))])).await?;
    cx.resume_agent(index);
    wait_for_agents(cx, 2).await?;
    // The pending reconciliation is served when the agent re-registers.
    let status = framework.next_update("t", 0).await?;
    anyhow::ensure!(status.state() == TaskState::TaskRunning, "{status:?}");
    anyhow::ensure!(agent_ids(cx).await? == before, "{:?} instead of {before:?}", agent_ids(cx).await?);
    anyhow::ensure!(cx.agent_index(&agent).await? == index, "an agent's ID changed");
    framework.kill("t").await?;
    framework.wait_for_state("t", TaskState::TaskKilled).await?;
    framework.tear_down().await?;
    for index in 0..cx.cluster.masters().len() {
        if cx.cluster.master_pid(index).is_none() {
            cx.cluster.start_master(index)?;
        }
    }
    Box::pin(super::operator_state::check_operator_state(cx)).await
}

pub(crate) async fn former_leader(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(durable("moves")).await?;
    framework.run(vec![sleeper("t")]).await?;
    cx.wait_for_commit(&framework.id, 1).await?;
    let former = framework.master.clone();
    let index = cx.master_index(&former)?;
    let paused = Instant::now();
    cx.cluster.pause_master(index);
    let leader = wait_for_successor(cx, &former, paused).await?;
    let mut moved = resubscribe(cx, &leader, &framework.id, durable("moves")).await?;
    let offer = moved.offer().await?;
    cx.cluster.resume_master(index);
    // The former leader must stop serving at once: it closes its streams and redirects calls to the new leader.
    framework.wait_for_end().await?;
    let calls = [bare_call(call::Type::Teardown), revive(&[])];
    for call in calls {
        let call = Call { framework_id: Some(framework_id(&framework.id)), ..call };
        let headers = [("mesos-stream-id", framework.stream_id.as_str())];
        let response = cx.http.post(&former, SCHEDULER_PATH, &headers, &call).await?;
        anyhow::ensure!([307, 503].contains(&response.status), "{} from a former leader", response.status);
    }
    cx.eventually("a redirect from the former leader", async || {
        let response = cx.http.get(&former, "/state").await.ok()?;
        (response.header("location") == Some(&format!("//{leader}/state"))).then_some(())
    })
    .await?;
    moved.launch_on(&offer, vec![task("new", "true")]).await?;
    moved.wait_for_state("new", TaskState::TaskFinished).await?;
    anyhow::ensure!(
        moved.updates_of("t").all(|status| status.state() == TaskState::TaskRunning),
        "t was disturbed"
    );
    check_partitioned_follower(cx, &leader, &mut moved).await
}

/// Checks that a partitioned follower serves no scheduler calls, and that it catches up when the partition heals.
async fn check_partitioned_follower(
    cx: &mut Context,
    leader: &str,
    framework: &mut Framework,
) -> anyhow::Result<()> {
    let follower = (0..3).find(|index| cx.cluster.masters()[*index] != leader).context("a follower")?;
    let address = cx.cluster.masters()[follower].clone();
    let others = (0..3).filter(|index| *index != follower);
    cx.gateways.cut(others.flat_map(|other| [(follower, other), (other, follower)]));
    framework.run(vec![sleeper("meanwhile")]).await?;
    let subscribe = Call {
        r#type: Some(call::Type::Subscribe as i32),
        subscribe: Some(call::Subscribe { framework_info: Some(durable("lost")), ..Default::default() }),
        ..Default::default()
    };
    // Poll until the follower has detected that it has no leader.
    cx.eventually("503 from a master that knows of no leader", async || {
        let response = cx.http.post(&address, SCHEDULER_PATH, &[], &subscribe).await.ok()?;
        assert!([307, 503].contains(&response.status), "{} from a partitioned follower", response.status);
        (response.status == 503).then_some(())
    })
    .await?;
    let path = "/tasks?task_id=meanwhile&tepui_read=local";
    let listed = cx.http.get_json(&address, path).await?;
    anyhow::ensure!(listed["tasks"][0].is_null(), "the follower is not partitioned: {listed}");
    cx.gateways.heal();
    cx.eventually("the task at the follower", async || {
        let listed = cx.http.get_json(&address, path).await.ok()?;
        (listed["tasks"][0]["id"] == "meanwhile").then_some(())
    })
    .await?;
    cx.eventually("a redirect from the follower", async || {
        let response = cx.http.post(&address, SCHEDULER_PATH, &[], &subscribe).await.ok()?;
        (response.status == 307).then_some(())
    })
    .await
}

pub(crate) async fn absent_framework(cx: &mut Context) -> anyhow::Result<()> {
    let marker = cx.scratch("pid");
    let mut framework = cx.subscribe(durable("absent")).await?;
    framework.run(vec![task("t", &format!("echo $$ > {}; exec sleep 1000", marker.display()))]).await?;
    let pid: i32 = cx.wait_for_file("pid").await?.trim().parse()?;
    let id = framework.id.clone();
    drop(framework);
    let leader = kill_leader(cx).await?;
    wait_for_agents(cx, 2).await?;
    let listed = cx.framework(&id).await?;
    anyhow::ensure!(
        listed.is_some_and(|entry| !entry.connected()),
        "the framework is not listed as disconnected"
    );
    let teardown = master::Call {
        r#type: Some(master::call::Type::Teardown as i32),
        teardown: Some(master::call::Teardown { framework_id: Some(framework_id(&id)) }),
        ..Default::default()
    };
    cx.http.post(&leader, "/api/v1", &[], &teardown).await?.expect(200)?;
    anyhow::ensure!(cx.completed_frameworks().await?.contains(&id), "the framework is not completed");
    cx.eventually("the task to exit", async || {
        let state = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        (state.is_empty() || state.contains(") Z ")).then_some(())
    })
    .await?;
    let mut next_framework = cx.subscribe(info("heir")).await?;
    for offer in next_framework.offers_of_agents(2).await? {
        anyhow::ensure!(offer.agent_id.as_str() != "", "{offer:?}");
    }
    let tasks: Vec<v1::Task> = cx.tasks().await?.tasks;
    anyhow::ensure!(tasks.is_empty(), "{tasks:?}");
    Ok(())
}
