//! Scenarios 87, 90: agent recovery with surviving executors, and agent restarts with different resources.

use tepui_proto::v1;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::executor::{call, event};
use tepui_proto::v1::task_status::Reason;

use super::partitions::wait_for_agents;
use crate::conformance::Context;
use crate::conformance::scenarios::tasks::executors::{executor, executor_task};
use crate::conformance::wire::Framework;
use crate::conformance::wire::executor::{Executor, agent_of};
use crate::conformance::wire::messages::{OptionalId, amount, durable, sleeper, task, total_cpus};

pub(crate) async fn recovery(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(durable("recovers")).await?;
    let offer = framework.offer().await?;
    let agent = offer.agent_id.as_str().to_owned();
    let index = cx.agent_index(&agent).await?;
    let sleeping_executor = |name: &str| {
        let pids = cx.scratch(name);
        executor(name, &format!("echo $$ >> {}; exec sleep 1000", pids.display()))
    };
    let tasks = vec![
        executor_task("goes-on", &sleeping_executor("lives")),
        executor_task("forsaken", &sleeping_executor("dies")),
    ];
    framework.launch_and_filter(&offer, tasks).await?;
    let mut survivor = Executor::new(&cx.http, &agent_of(&offer), &framework.id, "lives");
    let mut victim = Executor::new(&cx.http, &agent_of(&offer), &framework.id, "dies");
    for (executor, id) in [(&mut survivor, "goes-on"), (&mut victim, "forsaken")] {
        executor.subscribe().await?;
        executor.next(event::Type::Launch).await?;
        executor.report(id, TaskState::TaskRunning).await?;
        framework.wait_for_state(id, TaskState::TaskRunning).await?;
    }

    // The scenario speaks for the executors, so only these files show that their processes have started.
    cx.wait_for_file("lives").await?;
    let pid: i32 = cx.wait_for_file("dies").await?.trim().parse()?;
    cx.cluster.kill_agent(index);
    nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGKILL)?;
    // An update that the executor produced while the agent was down.
    let unhealthy =
        v1::TaskStatus { healthy: Some(false), ..survivor.status("goes-on", TaskState::TaskRunning) };
    let missed = call::Update { status: Some(unhealthy) };
    cx.cluster.start_agent(index)?;
    survivor.open(call::Subscribe { unacknowledged_updates: vec![missed], ..Default::default() }).await?;
    survivor.next(event::Type::Subscribed).await?;
    framework
        .wait("the update that was missed", |this| {
            this.updates_of("goes-on").any(|status| status.healthy == Some(false)).then_some(())
        })
        .await?;
    let lost = framework.wait_for_state("forsaken", TaskState::TaskFailed).await?;
    anyhow::ensure!(lost.reason() == Reason::ExecutorTerminated, "{lost:?}");
    let failure = framework.wait_for_failure(&agent).await?;
    anyhow::ensure!(failure.executor_id.as_str() == "dies", "{failure:?}");
    anyhow::ensure!(cx.wait_for_file("lives").await?.lines().count() == 1, "an executor was started again");
    survivor.next(event::Type::Acknowledged).await?;
    framework.kill("goes-on").await?;
    survivor.next(event::Type::Kill).await?;
    survivor.report("goes-on", TaskState::TaskKilled).await?;
    framework.wait_for_state("goes-on", TaskState::TaskKilled).await?;
    framework.decline_all(0.0).await?;
    check_reboot(cx, &mut framework).await
}

/// Checks that a host reboot fails a task, even if another process now has its PID.
async fn check_reboot(cx: &mut Context, framework: &mut Framework) -> anyhow::Result<()> {
    let agent = framework.run(vec![sleeper("unlucky")]).await?;
    let index = cx.agent_index(&agent).await?;
    cx.cluster.kill_agent_host(index);
    let boot_id = cx.cluster.agent_dir(index).join("meta/boot_id");
    anyhow::ensure!(boot_id.exists(), "no boot id at {}", boot_id.display());
    std::fs::write(boot_id, "another boot\n")?;
    cx.cluster.start_agent(index)?;
    let lost = framework.wait_for_state("unlucky", TaskState::TaskFailed).await?;
    anyhow::ensure!(lost.message().contains("restarted"), "{lost:?}");
    wait_for_agents(cx, 2).await?;
    anyhow::ensure!(cx.agent_index(&agent).await? == index, "the agent re-registered with a different ID");
    Ok(())
}

pub(crate) async fn reconfigured(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(durable("relies")).await?;
    let agent = framework.run(vec![task("t", "exec sleep 1000")]).await?;
    let index = cx.agent_index(&agent).await?;
    let position = cx.cluster.agent_arguments(index).iter().position(|argument| argument == "--resources");
    let position = position.ok_or_else(|| anyhow::anyhow!("an agent without --resources"))? + 1;
    let before = cx.cluster.agent_arguments(index)[position].clone();
    let cpus = amount(&cx.agent_resources(&agent).await?, "cpus");
    let rest = before.split_once(';').map_or("", |(_cpus, rest)| rest).to_owned();
    let with_cpus = |cpus: f64| format!("cpus:{cpus};{rest}");

    cx.cluster.kill_agent(index);
    cx.cluster.agent_arguments(index)[position] = with_cpus(cpus / 2.0);
    cx.cluster.start_agent(index)?;
    cx.eventually("the shrunken agent to exit", async || cx.agent_has_exited(index).then_some(())).await?;
    let log = cx.cluster.log(&format!("agent-{}", index + 1));
    anyhow::ensure!(log.contains("resources were"), "the log does not give the reason: {log}");

    // The agent may grow while the task keeps running.
    anyhow::ensure!(cx.cluster.agent_has_exited(index), "the agent is still running");
    cx.cluster.agent_arguments(index)[position] = with_cpus(cpus + 1.0);
    cx.cluster.start_agent(index)?;
    let offered = |all: &[v1::Resource]| (amount(all, "cpus") - cpus - 1.0).abs() < 0.000_5;
    cx.eventually("more resources", async || offered(&cx.agent_resources(&agent).await.ok()?).then_some(()))
        .await?;
    framework
        .wait("an offer of the added CPUs", |this| {
            let all = this.offers.iter().filter(|offer| offer.agent_id.as_str() == agent);
            (total_cpus(all) > cpus).then_some(())
        })
        .await?;
    anyhow::ensure!(
        framework.states_of("t").last() == Some(&TaskState::TaskRunning),
        "{:?}",
        framework.updates
    );
    framework.kill("t").await?;
    framework.wait_for_state("t", TaskState::TaskKilled).await?;

    // With no task left, the agent may shrink.
    cx.cluster.stop_agent(index, crate::conformance::WAIT_TIMEOUT).await?;
    cx.cluster.agent_arguments(index)[position] = before;
    cx.cluster.start_agent(index)?;
    let as_before = |all: &[v1::Resource]| (amount(all, "cpus") - cpus).abs() < 0.000_5;
    cx.eventually("the original resources", async || {
        as_before(&cx.agent_resources(&agent).await.ok()?).then_some(())
    })
    .await
}
