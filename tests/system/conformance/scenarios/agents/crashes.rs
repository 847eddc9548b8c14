//! Scenarios 85, 86, 88: agent crashes, with and without a timely restart.

use std::time::Duration;

use tepui_proto::v1;
use tepui_proto::v1::TaskState;

use tepui_proto::v1::framework_info::capability::Type::PartitionAware;
use tepui_proto::v1::task_status::Reason;

use super::partitions::{expect_unreachable, launch_pair, wait_for_agents};
use crate::conformance::Context;
use crate::conformance::wire::messages::{OptionalId, durable, info, sleeper, task, with_capabilities};

pub(crate) async fn never_back(cx: &mut Context) -> anyhow::Result<()> {
    let mut pair = launch_pair(cx, "exec sleep 1000").await?;
    cx.cluster.kill_agent(pair.index);
    expect_unreachable(&mut pair).await?;
    let state = cx.state().await?;
    anyhow::ensure!(state["unreachable_slaves"] == 1, "{}", state["unreachable_slaves"]);
    // An agent may still re-register after it was marked unreachable.
    cx.cluster.start_agent(pair.index)?;
    wait_for_agents(cx, 2).await?;
    anyhow::ensure!(
        cx.agent_index(&pair.agent).await? == pair.index,
        "the agent re-registered with a different ID"
    );
    Ok(())
}

pub(crate) async fn brief_absence(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(durable("checkpoints")).await?;
    let marker = cx.scratch("starts");
    let agent =
        framework.run(vec![task("t", &format!("echo x >> {}; exec sleep 1000", marker.display()))]).await?;
    let index = cx.agent_index(&agent).await?;
    let seen = framework.updates.len();
    cx.cluster.kill_agent(index);
    // The disconnection rescinds the agent's offers and has no other effect.
    cx.eventually("an inactive agent", async || {
        let agents = cx.agents().await.ok()?;
        agents.iter().any(|agent| !agent.active()).then_some(())
    })
    .await?;
    framework.read_for(Duration::from_millis(200)).await?;
    anyhow::ensure!(framework.updates.len() == seen, "{:?}", &framework.updates[seen..]);
    cx.cluster.start_agent(index)?;
    wait_for_agents(cx, 2).await?;
    framework.read_for(Duration::from_millis(500)).await?;
    let spurious: Vec<&v1::TaskStatus> =
        framework.updates[seen..].iter().filter(|status| status.state() != TaskState::TaskRunning).collect();
    anyhow::ensure!(spurious.is_empty(), "{spurious:?}");
    let starts = cx.wait_for_file("starts").await?.lines().count();
    anyhow::ensure!(starts == 1, "{starts} starts of one task");
    framework.kill("t").await?;
    framework.wait_for_state("t", TaskState::TaskKilled).await?;
    framework.tear_down().await?;
    check_without_checkpoint(cx).await
}

/// Checks that tasks without checkpointing are lost when their agent disconnects, long before it is marked unreachable.
async fn check_without_checkpoint(cx: &mut Context) -> anyhow::Result<()> {
    let no_checkpoint = |name: &str| v1::FrameworkInfo { failover_timeout: Some(3_600.0), ..info(name) };
    let mut aware = cx.subscribe(with_capabilities(no_checkpoint("aware"), &[PartitionAware])).await?;
    let agent = aware.run(vec![sleeper("t")]).await?;
    aware.decline_all(3_600.0).await?;
    let mut plain = cx.subscribe(no_checkpoint("plain")).await?;
    let offer = plain.offer_of(&agent).await?;
    plain.launch_on(&offer, vec![sleeper("t")]).await?;
    plain.wait_for_state("t", TaskState::TaskRunning).await?;
    let index = cx.agent_index(&agent).await?;
    cx.cluster.kill_agent(index);
    for framework in [&mut aware, &mut plain] {
        let lost = framework.wait_for_state("t", TaskState::TaskLost).await?;
        anyhow::ensure!(lost.reason() == Reason::AgentDisconnected && lost.uuid.is_none(), "{lost:?}");
        anyhow::ensure!(lost.unreachable_time.is_none(), "{lost:?}");
    }
    let tasks = cx.tasks_of(&aware.id).await?;
    anyhow::ensure!(tasks.tasks.is_empty() && tasks.unreachable_tasks.is_empty(), "{tasks:?}");
    // Tasks reported as lost exit even though no agent is running to kill them, and they do not return.
    for id in [aware.id.clone(), plain.id.clone()] {
        cx.eventually("the processes to exit", async || {
            let found = tepui::cluster::find_processes(&[("MESOS_FRAMEWORK_ID", std::path::Path::new(&id))]);
            found.is_empty().then_some(())
        })
        .await?;
    }
    cx.cluster.start_agent(index)?;
    wait_for_agents(cx, 2).await?;
    for framework in [&mut aware, &mut plain] {
        let seen = framework.updates.len();
        framework.read_for(Duration::from_millis(200)).await?;
        anyhow::ensure!(framework.updates.len() == seen, "{:?}", &framework.updates[seen..]);
        framework.tear_down().await?;
    }
    Ok(())
}

pub(crate) async fn lost_launch(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(durable("launches")).await?;
    let offer = framework.offer().await?;
    let agent = offer.agent_id.as_str().to_owned();
    let index = cx.agent_index(&agent).await?;
    let marker = cx.scratch("starts");
    // The agent is killed before it reads the launch.
    cx.pause_agent(index);
    let command = format!("echo x >> {}; exec sleep 1000", marker.display());
    framework.launch_on(&offer, vec![task("t", &command)]).await?;
    cx.eventually("the task at the master", async || {
        cx.tasks().await.ok()?.tasks.iter().any(|task| task.task_id.as_str() == "t").then_some(())
    })
    .await?;
    cx.cluster.kill_agent(index);
    cx.cluster.start_agent(index)?;
    wait_for_agents(cx, 2).await?;
    // Either the launch is redelivered and runs once, or the framework learns that the task never ran.
    let status = framework
        .wait("a running or terminal state", |this| {
            let decided = |status: &&v1::TaskStatus| {
                status.state() == TaskState::TaskRunning || status.state().is_terminal()
            };
            this.updates_of("t").find(decided).cloned()
        })
        .await?;
    match status.state() {
        TaskState::TaskRunning => {
            // TASK_RUNNING is sent as soon as the shell starts, so wait for the file.
            let starts = cx.wait_for_file("starts").await?.lines().count();
            anyhow::ensure!(starts == 1, "{starts} starts of one task");
        }
        TaskState::TaskLost => anyhow::ensure!(!marker.exists(), "a lost task ran"),
        other => anyhow::bail!("{other:?}: {status:?}"),
    }
    check_kill_redelivery(cx, &mut framework).await
}

/// Checks that a kill for a disconnected agent is delivered when the agent re-registers.
async fn check_kill_redelivery(
    cx: &mut Context,
    framework: &mut crate::conformance::wire::Framework,
) -> anyhow::Result<()> {
    framework.decline_all(0.0).await?;
    let agent = framework.run(vec![sleeper("condemned")]).await?;
    let index = cx.agent_index(&agent).await?;
    cx.cluster.kill_agent(index);
    cx.eventually("an inactive agent", async || {
        cx.agents().await.ok()?.iter().any(|agent| !agent.active()).then_some(())
    })
    .await?;
    framework.kill("condemned").await?;
    cx.cluster.start_agent(index)?;
    framework.wait_for_state("condemned", TaskState::TaskKilled).await?;
    wait_for_agents(cx, 2).await
}
