//! Scenario 97, second half: quotas, weights, drains and maintenance schedules survive a master failover.

use tepui_proto::v1::master::call::Type;
use tepui_proto::v1::quota::QuotaConfig;
use tepui_proto::v1::task_status::Reason;
use tepui_proto::v1::{DrainState, TaskState};

use super::failover::{kill_leader, resubscribe};
use crate::conformance::Context;
use crate::conformance::scenarios::agents::partitions::wait_for_agents;
use crate::conformance::scenarios::agents::removal::replace_agent;
use crate::conformance::scenarios::operator_api::drain::{
    drain_state, get_agent, stubborn_task, wait_for_trap, wait_until_drained,
};
use crate::conformance::scenarios::operator_api::maintenance::{hostname, schedule, schedule_call, window};
use crate::conformance::scenarios::operator_api::quota::{
    offered_cpus, quota_config, quotas, set_quota, set_weights,
};
use crate::conformance::wire::messages::{
    OptionalId, deactivate, drain, durable, in_roles, info, mark_gone, reactivate,
};

/// Kills the leader and restarts it, so that the cluster can tolerate another failure.
async fn change_leader(cx: &mut Context) -> anyhow::Result<String> {
    let leader = kill_leader(cx).await?;
    for index in 0..cx.cluster.masters().len() {
        if cx.cluster.master_pid(index).is_none() {
            cx.cluster.start_master(index)?;
        }
    }
    Ok(leader)
}

/// Checks that the quotas and weights are unchanged.
async fn expect_role_settings(cx: &Context) -> anyhow::Result<()> {
    anyhow::ensure!(quotas(cx).await? == quota_configs(), "the quotas are lost: {:?}", quotas(cx).await?);
    let weights = cx.query(Type::GetWeights).await?.get_weights.unwrap_or_default().weight_infos;
    let mut weights: Vec<_> = weights.iter().map(|info| (info.role(), info.weight())).collect();
    weights.retain(|(_, weight)| *weight != 1.0);
    anyhow::ensure!(weights == WEIGHTS, "the weights are lost: {weights:?}");
    Ok(())
}

const WEIGHTS: [(&str, f64); 2] = [("heavy", 2.5), ("light/inner", 0.5)];

fn quota_configs() -> Vec<QuotaConfig> {
    vec![
        quota_config("dev", &[("cpus", 0.5)], &[("cpus", 0.75)]),
        quota_config("ops", &[], &[("mem", 512.0)]),
    ]
}

/// Checks that quotas and weights survive a failover, and that the new leader enforces the limit.
async fn check_role_settings(cx: &mut Context) -> anyhow::Result<()> {
    set_weights(cx, &WEIGHTS).await?;
    set_quota(cx, quota_configs()).await?;
    change_leader(cx).await?;
    expect_role_settings(cx).await?;
    wait_for_agents(cx, 2).await?;
    let mut limited = cx.subscribe(in_roles(info("limited"), &["dev"])).await?;
    limited.wait("an offer", |this| (!this.offers.is_empty()).then_some(())).await?;
    let cpus = offered_cpus(&mut limited).await?;
    anyhow::ensure!(cpus == 0.75, "{cpus} CPUs are offered to a role with a limit of 0.75");
    limited.tear_down().await
}

pub(crate) async fn check_operator_state(cx: &mut Context) -> anyhow::Result<()> {
    Box::pin(check_role_settings(cx)).await?;
    let mut framework = cx.subscribe(durable("moves")).await?;
    let agent = framework.run(vec![stubborn_task(cx, "t")]).await?;
    wait_for_trap(cx, "t").await?;
    let index = cx.agent_index(&agent).await?;
    let others = cx.agents().await?.into_iter().filter_map(|agent| agent.agent_info);
    let other = others.map(|info| info.id.as_str().to_owned()).find(|id| *id != agent);
    let other = other.ok_or_else(|| anyhow::anyhow!("one agent only"))?;
    cx.wait_for_commit(&framework.id, 1).await?;
    let plan = vec![window(&[&hostname(cx, &other).await?])];
    for call in [drain(&agent, None, false), deactivate(&other), schedule_call(plan.clone())] {
        cx.operator_call(&call).await?.expect(200)?.expect_empty()?;
    }
    let leader = change_leader(cx).await?;
    anyhow::ensure!(schedule(cx).await?.windows == plan, "the schedule is lost");
    let mut framework = resubscribe(cx, &leader, &framework.id, durable("moves")).await?;
    cx.eventually("one deactivated and one draining agent", async || {
        let deactivated = get_agent(cx, &other).await.ok()?.deactivated();
        (deactivated && drain_state(cx, &agent).await == Some(DrainState::Draining)).then_some(())
    })
    .await?;
    cx.operator_call(&reactivate(&agent)).await?.expect_error(400)?;
    // The new leader continues the drain.
    cx.operator_call(&drain(&agent, Some(0.2), false)).await?.expect(200)?.expect_empty()?;
    let end = framework.wait_for_state("t", TaskState::TaskKilled).await?;
    anyhow::ensure!(end.reason() == Reason::AgentDraining, "{end:?}");
    wait_until_drained(cx, &agent).await?;
    cx.operator_call(&mark_gone(&agent)).await?.expect(200)?.expect_empty()?;
    cx.eventually("the agent to exit", async || cx.agent_has_exited(index).then_some(())).await?;
    change_leader(cx).await?;
    expect_role_settings(cx).await?;
    cx.cluster.kill_agent(index);
    cx.cluster.start_agent(index)?;
    cx.eventually("the agent to exit", async || cx.agent_has_exited(index).then_some(())).await?;
    cx.operator_call(&reactivate(&other)).await?.expect(200)?.expect_empty()?;
    wait_for_agents(cx, 1).await?;
    anyhow::ensure!(schedule(cx).await?.windows == plan, "the schedule is lost");
    replace_agent(cx, index).await
}
