//! Scenarios 87, 90: agent recovery with surviving executors, and agent restarts with different resources.

use tepui_proto::v1;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::executor::{call, event};
use tepui_proto::v1::task_status::Reason;

use super::c_executors::{executor, with};
use super::f_partitions::active_agents;
use crate::conformance::Context;
use crate::conformance::wire::Framework;
use crate::conformance::wire::executor::{Executor, agent_of};
use crate::conformance::wire::messages::{Named, amount, lasting, sleeper, task, total_cpus};

pub(crate) async fn recovery(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(lasting("recovers")).await?;
    let offer = framework.offer().await?;
    let agent = offer.agent_id.named().to_owned();
    let index = cx.agent_index(&agent).await?;
    let waits = |name: &str| {
        let pids = cx.scratch(name);
        executor(name, &format!("echo $$ >> {}; exec sleep 1000", pids.display()))
    };
    let tasks = vec![with("goes-on", &waits("lives")), with("forsaken", &waits("dies"))];
    framework.launch_apart(&offer, tasks).await?;
    let mut lives = Executor::new(&cx.http, &agent_of(&offer), &framework.id, "lives");
    let mut dies = Executor::new(&cx.http, &agent_of(&offer), &framework.id, "dies");
    for (executor, id) in [(&mut lives, "goes-on"), (&mut dies, "forsaken")] {
        executor.subscribe().await?;
        executor.next(event::Type::Launch).await?;
        executor.report(id, TaskState::TaskRunning).await?;
        framework.state(id, TaskState::TaskRunning).await?;
    }

    cx.cluster.kill_agent(index);
    let pid: i32 = cx.written("dies").await?.trim().parse()?;
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL)?;
    // An update that the executor produced while the agent was down.
    let ill = v1::TaskStatus { healthy: Some(false), ..lives.status("goes-on", TaskState::TaskRunning) };
    let missed = call::Update { status: Some(ill) };
    cx.cluster.start_agent(index)?;
    lives.open(call::Subscribe { unacknowledged_updates: vec![missed], ..Default::default() }).await?;
    lives.next(event::Type::Subscribed).await?;
    framework
        .wait("the update that was missed", |this| {
            this.updates_of("goes-on").any(|status| status.healthy == Some(false)).then_some(())
        })
        .await?;
    let lost = framework.state("forsaken", TaskState::TaskFailed).await?;
    anyhow::ensure!(lost.reason() == Reason::ExecutorTerminated, "{lost:?}");
    let ended = framework.failure(&agent).await?;
    anyhow::ensure!(ended.executor_id.named() == "dies", "{ended:?}");
    anyhow::ensure!(cx.written("lives").await?.lines().count() == 1, "an executor was started again");
    lives.next(event::Type::Acknowledged).await?;
    framework.kill("goes-on").await?;
    lives.next(event::Type::Kill).await?;
    lives.report("goes-on", TaskState::TaskKilled).await?;
    framework.state("goes-on", TaskState::TaskKilled).await?;
    framework.decline_all(0.0).await?;
    rebooted(cx, &mut framework).await
}

/// Checks that a host reboot fails a task, even if another process now has its PID.
async fn rebooted(cx: &mut Context, framework: &mut Framework) -> anyhow::Result<()> {
    let agent = framework.run(vec![sleeper("unlucky")]).await?;
    let index = cx.agent_index(&agent).await?;
    cx.cluster.kill_agent_host(index);
    let boot_id = cx.cluster.agent_dir(index).join("meta/boot_id");
    anyhow::ensure!(boot_id.exists(), "no boot id at {}", boot_id.display());
    std::fs::write(boot_id, "another boot\n")?;
    cx.cluster.start_agent(index)?;
    let lost = framework.state("unlucky", TaskState::TaskFailed).await?;
    anyhow::ensure!(lost.message().contains("restarted"), "{lost:?}");
    active_agents(cx, 2).await?;
    anyhow::ensure!(cx.agent_index(&agent).await? == index, "the agent re-registered with a different ID");
    Ok(())
}

pub(crate) async fn reconfigured(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(lasting("relies")).await?;
    let agent = framework.run(vec![task("t", "exec sleep 1000")]).await?;
    let index = cx.agent_index(&agent).await?;
    let place = cx.cluster.agent_arguments(index).iter().position(|one| one == "--resources");
    let place = place.ok_or_else(|| anyhow::anyhow!("an agent without --resources"))? + 1;
    let before = cx.cluster.agent_arguments(index)[place].clone();
    let cpus = amount(&cx.total(&agent).await?, "cpus");
    let rest = before.split_once(';').map_or("", |(_cpus, rest)| rest).to_owned();
    let with_cpus = |cpus: f64| format!("cpus:{cpus};{rest}");

    cx.cluster.kill_agent(index);
    cx.cluster.agent_arguments(index)[place] = with_cpus(cpus / 2.0);
    cx.cluster.start_agent(index)?;
    cx.eventually("the shrunken agent to exit", async || cx.agent_has_exited(index).then_some(())).await?;
    let log = cx.cluster.log(&format!("agent-{}", index + 1));
    anyhow::ensure!(log.contains("resources were"), "the log does not give the reason: {log}");

    // The agent may grow while the task keeps running.
    anyhow::ensure!(cx.cluster.agent_has_exited(index), "the agent is still running");
    cx.cluster.agent_arguments(index)[place] = with_cpus(cpus + 1.0);
    cx.cluster.start_agent(index)?;
    let offered = |all: &[v1::Resource]| (amount(all, "cpus") - cpus - 1.0).abs() < 0.000_5;
    cx.eventually("more resources", async || offered(&cx.total(&agent).await.ok()?).then_some(())).await?;
    framework
        .wait("an offer of the added CPUs", |this| {
            let all = this.offers.iter().filter(|offer| offer.agent_id.named() == agent);
            (total_cpus(all) > cpus).then_some(())
        })
        .await?;
    anyhow::ensure!(
        framework.states_of("t").last() == Some(&TaskState::TaskRunning),
        "{:?}",
        framework.updates
    );
    framework.kill("t").await?;
    framework.state("t", TaskState::TaskKilled).await?;

    // With no task left, the agent may shrink.
    cx.cluster.stop_agent(index, crate::conformance::PATIENCE).await?;
    cx.cluster.agent_arguments(index)[place] = before;
    cx.cluster.start_agent(index)?;
    let as_before = |all: &[v1::Resource]| (amount(all, "cpus") - cpus).abs() < 0.000_5;
    cx.eventually("the original resources", async || as_before(&cx.total(&agent).await.ok()?).then_some(()))
        .await
}
