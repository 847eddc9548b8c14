//! Scenarios 84, 89, 92: the rate limit on agent removal, marking agents gone, and pruning of unreachable agents.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::framework_info::capability::Type::PartitionAware;
use tepui_proto::v1::task_status::Reason;

use super::partitions::{FrameworkPair, expect_unreachable, launch_pair, wait_for_agents};
use crate::conformance::Context;
use crate::conformance::context::{QUIET_PERIOD, REMOVAL_INTERVAL};
use crate::conformance::scenarios::reconciliation::tasks::reconcile_task;
use crate::conformance::wire::Framework;
use crate::conformance::wire::messages::{OptionalId, durable, info, mark_gone, sleeper, with_capabilities};

/// Returns the agent IDs of the FAILURE events received so far.
fn failures(framework: &Framework) -> Vec<String> {
    let failures = framework.events.iter().filter_map(|event| event.failure.as_ref());
    failures.map(|failure| failure.agent_id.as_str().to_owned()).collect()
}

/// Returns when the master removed an agent, since the Unix epoch. The arrival of the FAILURE would not tell, because a
/// slow commit delays it.
async fn fetch_removal_time(framework: &mut Framework, agent: &str) -> anyhow::Result<Duration> {
    let update = reconcile_task(framework, "unknown", Some(agent)).await?;
    let time = update.unreachable_time.as_ref().with_context(|| format!("no time of removal: {update:?}"))?;
    Ok(Duration::from_nanos(u64::try_from(time.nanoseconds())?))
}

pub(crate) async fn limited_removals(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(durable("watches")).await?;
    let count = cx.cluster.agents().len();
    anyhow::ensure!(count == 3, "{count} agents");
    for index in 0..count {
        cx.pause_agent(index);
    }
    let first = framework.wait("the first agent removal", |this| failures(this).first().cloned()).await?;
    // One of the other agents responds again before the rate limit allows its removal.
    let removed = failures(&framework);
    let agents = cx.agents().await?;
    let remaining = agents.iter().filter_map(|agent| Some(agent.agent_info.as_ref()?.id.as_str().to_owned()));
    let remaining: Vec<String> = remaining.filter(|id| !removed.contains(id)).collect();
    anyhow::ensure!(remaining.len() == 2, "{remaining:?} remain after the first removal");
    let spared = &remaining[1];
    cx.resume_agent(cx.agent_index(spared).await?);

    // The registry keeps only one unreachable agent, so the first is pruned after the second removal.
    let first_at = fetch_removal_time(&mut framework, &first).await?;
    let second = framework.wait("the second agent removal", |this| failures(this).get(1).cloned()).await?;
    let interval = fetch_removal_time(&mut framework, &second).await?.saturating_sub(first_at);
    anyhow::ensure!(
        interval >= REMOVAL_INTERVAL.mul_f64(0.7),
        "the second agent was removed {interval:?} after the first"
    );
    anyhow::ensure!(second == remaining[0], "{second} was removed instead of the unresponsive agent");
    framework.read_for(REMOVAL_INTERVAL + Duration::from_millis(500)).await?;
    anyhow::ensure!(!failures(&framework).contains(spared), "an agent that responded again was removed");
    let state = cx.state().await?;
    anyhow::ensure!(state["activated_slaves"] == 1, "{}", state["activated_slaves"]);
    Ok(())
}

/// Replaces an agent that was marked gone with a new one, by deleting its metadata directory.
pub(crate) async fn replace_agent(cx: &mut Context, index: usize) -> anyhow::Result<()> {
    cx.cluster.kill_agent_host(index);
    std::fs::remove_dir_all(cx.cluster.agent_dir(index).join("meta"))?;
    cx.cluster.start_agent(index)?;
    wait_for_agents(cx, cx.cluster.agents().len()).await
}

/// Checks the updates that both frameworks receive for an agent that was marked gone.
async fn expect_gone(cx: &mut Context, pair: &mut FrameworkPair, was_lost: bool) -> anyhow::Result<()> {
    let status = pair.aware.wait_for_state("t", TaskState::TaskGoneByOperator).await?;
    anyhow::ensure!(status.reason() == Reason::AgentRemovedByOperator && status.uuid.is_none(), "{status:?}");
    if !was_lost {
        let status = pair.plain.wait_for_state("t", TaskState::TaskLost).await?;
        anyhow::ensure!(status.reason() == Reason::AgentRemovedByOperator, "{status:?}");
        pair.plain.wait_for_failure(&pair.agent).await?;
    }
    for (framework, expected) in
        [(&mut pair.aware, TaskState::TaskGoneByOperator), (&mut pair.plain, TaskState::TaskLost)]
    {
        let update = reconcile_task(framework, "unknown", Some(&pair.agent)).await?;
        anyhow::ensure!(update.state() == expected, "{update:?}");
    }
    cx.operator_call(&mark_gone(&pair.agent)).await?.expect(200)?.expect_empty()?;
    Ok(())
}

pub(crate) async fn agent_gone(cx: &mut Context) -> anyhow::Result<()> {
    cx.operator_call(&mark_gone("nobody")).await?.expect_error(404)?;
    check_registered_agent_gone(cx).await?;
    check_unreachable_agent_gone(cx).await
}

async fn check_registered_agent_gone(cx: &mut Context) -> anyhow::Result<()> {
    let mut pair = launch_pair(cx, "exec sleep 1000").await?;
    cx.operator_call(&mark_gone(&pair.agent)).await?.expect(200)?.expect_empty()?;
    expect_gone(cx, &mut pair, false).await?;
    let agents = cx.agents().await?;
    let listed = agents.iter().filter_map(|agent| agent.agent_info.as_ref());
    anyhow::ensure!(listed.clone().all(|info| info.id.as_str() != pair.agent), "a gone agent is shown");
    // The agent is shut down, and again when it restarts with its old state.
    for _ in 0..2 {
        let log = format!("agent-{}", pair.index + 1);
        cx.eventually("the agent to exit", async || cx.agent_has_exited(pair.index).then_some(())).await?;
        anyhow::ensure!(
            cx.cluster.log(&log).contains("gone") || cx.cluster.log(&log).contains("removed"),
            "the agent's log does not give the reason"
        );
        cx.cluster.kill_agent(pair.index);
        cx.cluster.start_agent(pair.index)?;
    }
    tokio::time::sleep(QUIET_PERIOD / 2).await;
    wait_for_agents(cx, 1).await?;
    pair.aware.tear_down().await?;
    pair.plain.tear_down().await?;
    replace_agent(cx, pair.index).await
}

async fn check_unreachable_agent_gone(cx: &mut Context) -> anyhow::Result<()> {
    let mut pair = launch_pair(cx, "exec sleep 1000").await?;
    cx.pause_agent(pair.index);
    expect_unreachable(&mut pair).await?;
    cx.operator_call(&mark_gone(&pair.agent)).await?.expect(200)?.expect_empty()?;
    expect_gone(cx, &mut pair, true).await?;
    let state = cx.state().await?;
    anyhow::ensure!(state["unreachable_slaves"] == 0, "{}", state["unreachable_slaves"]);
    cx.resume_agent(pair.index);
    cx.eventually("the agent to exit", async || cx.agent_has_exited(pair.index).then_some(())).await?;
    wait_for_agents(cx, 1).await?;
    replace_agent(cx, pair.index).await
}

pub(crate) async fn forgotten_agents(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(with_capabilities(durable("asks"), &[PartitionAware])).await?;
    framework.release_offers().await?;
    for index in 0..2 {
        cx.pause_agent(index);
    }
    framework.wait("two agent removals", |this| (failures(this).len() == 2).then_some(())).await?;
    let lost = failures(&framework);
    // The registry keeps only one unreachable agent: the older one is pruned, and its tasks become unknown.
    let deadline = Instant::now() + crate::conformance::WAIT_TIMEOUT;
    loop {
        let update = reconcile_task(&mut framework, "t", Some(&lost[0])).await?;
        if update.state() == TaskState::TaskUnknown {
            anyhow::ensure!(update.unreachable_time.is_none(), "{update:?}");
            break;
        }
        anyhow::ensure!(update.state() == TaskState::TaskUnreachable, "{update:?}");
        anyhow::ensure!(Instant::now() < deadline, "the older agent was not pruned");
        framework.read_for(Duration::from_millis(100)).await?;
    }
    let newer = reconcile_task(&mut framework, "u", Some(&lost[1])).await?;
    anyhow::ensure!(newer.state() == TaskState::TaskUnreachable, "{newer:?}");
    // The other one is pruned because of its age.
    let mut number = 0;
    loop {
        number += 1;
        let update = reconcile_task(&mut framework, &format!("v{number}"), Some(&lost[1])).await?;
        if update.state() == TaskState::TaskUnknown {
            break;
        }
        anyhow::ensure!(Instant::now() < deadline, "the newer agent was not pruned");
        framework.read_for(Duration::from_millis(200)).await?;
    }
    let mut plain = cx.subscribe(info("plain")).await?;
    let update = reconcile_task(&mut plain, "t", Some(&lost[0])).await?;
    anyhow::ensure!(update.state() == TaskState::TaskLost, "{update:?}");
    // Pruned agents may still re-register with their IDs.
    for index in 0..2 {
        cx.resume_agent(index);
    }
    wait_for_agents(cx, cx.cluster.agents().len()).await?;
    for id in &lost {
        cx.agent_index(id).await?;
    }
    plain.run(vec![sleeper("works")]).await?;
    Ok(())
}
