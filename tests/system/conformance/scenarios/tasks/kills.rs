//! Scenarios 48–50, 56: killing tasks and shutting down executors.

use std::time::{Duration, Instant};

use tepui_proto::v1::command_info::Uri;
use tepui_proto::v1::framework_info::capability::Type::{PartitionAware, TaskKillingState};
use tepui_proto::v1::task_status::{Reason, Source};
use tepui_proto::v1::{self, TaskState};
use tokio::net::TcpListener;

use crate::conformance::Context;
use crate::conformance::context::{AGENT_SIZE, QUIET_PERIOD};
use crate::conformance::wire::messages::{
    OptionalId, durable, grace, info, kill, shutdown, sleeper, task, total_cpus, with_capabilities,
};

/// Returns a task that records SIGTERM in a file and then runs the shell command `then`.
fn trapping_task(cx: &Context, id: &str, then: &str) -> v1::TaskInfo {
    let (term, up) = (cx.scratch(&format!("{id}.term")), cx.scratch(&format!("{id}.up")));
    let command = format!(
        "trap 'echo x >> {}; {then}' TERM; echo x > {}; while true; do sleep 0.05; done",
        term.display(),
        up.display()
    );
    task(id, &command)
}

pub(crate) async fn killing(cx: &mut Context) -> anyhow::Result<()> {
    for has_capability in [false, true] {
        let framework_info = if has_capability {
            with_capabilities(info("kills"), &[TaskKillingState])
        } else {
            info("kills")
        };
        let mut framework = cx.subscribe(framework_info).await?;
        let graceful = format!("polite{has_capability}");
        let stubborn = format!("stubborn{has_capability}");
        framework
            .run(vec![trapping_task(cx, &graceful, "exit 0"), trapping_task(cx, &stubborn, ":")])
            .await?;
        cx.wait_for_file(&format!("{graceful}.up")).await?;
        cx.wait_for_file(&format!("{stubborn}.up")).await?;
        // The grace period is so long that the task must have exited on its own.
        framework.call(kill(&graceful, None, Some(grace(600_000)))).await?;
        framework.wait_for_state(&graceful, TaskState::TaskKilled).await?;
        cx.wait_for_file(&format!("{graceful}.term")).await?;
        // The short grace period starts only once the trap has run, because SIGKILL could preempt that.
        framework.call(kill(&stubborn, None, Some(grace(600_000)))).await?;
        cx.wait_for_file(&format!("{stubborn}.term")).await?;
        let start = Instant::now();
        framework.call(kill(&stubborn, None, Some(grace(700)))).await?;
        framework.wait_for_state(&stubborn, TaskState::TaskKilled).await?;
        let elapsed = start.elapsed();
        anyhow::ensure!(elapsed >= Duration::from_millis(700), "forced after {elapsed:?} instead of 700 ms");
        let announced =
            [&graceful, &stubborn].map(|id| framework.states_of(id).contains(&TaskState::TaskKilling));
        anyhow::ensure!(
            announced == [has_capability; 2],
            "TASK_KILLING: {announced:?} with capability: {has_capability}"
        );
        framework.tear_down().await?;
    }
    // A second kill with a shorter grace period takes effect; one with a longer grace period is ignored.
    let mut framework = cx.subscribe(info("kills")).await?;
    let own = v1::TaskInfo { kill_policy: Some(grace(300)), ..trapping_task(cx, "own", ":") };
    framework.run(vec![trapping_task(cx, "twice", ":"), own]).await?;
    cx.wait_for_file("twice.up").await?;
    cx.wait_for_file("own.up").await?;
    framework.call(kill("twice", None, Some(grace(600_000)))).await?;
    cx.wait_for_file("twice.term").await?;
    framework.call(kill("twice", None, Some(grace(100)))).await?;
    framework.call(kill("twice", None, Some(grace(600_000)))).await?;
    framework.wait_for_state("twice", TaskState::TaskKilled).await?;
    // If the call has no grace period, the task's own kill policy applies.
    framework.kill("own").await?;
    let killed = framework.wait_for_state("own", TaskState::TaskKilled).await?;
    anyhow::ensure!(killed.uuid.is_some() && killed.source() == Source::Executor, "{killed:?}");
    Ok(())
}

pub(crate) async fn unknown_tasks(cx: &mut Context) -> anyhow::Result<()> {
    for (aware, on_agent, without_agent) in [
        (false, TaskState::TaskLost, TaskState::TaskLost),
        (true, TaskState::TaskGone, TaskState::TaskUnknown),
    ] {
        let framework_info =
            if aware { with_capabilities(info("kills"), &[PartitionAware]) } else { info("kills") };
        let mut framework = cx.subscribe(framework_info).await?;
        let offers = framework.offers_of_agents(2).await?;
        let (own_agent, other_agent) = (offers[0].agent_id.as_str(), offers[1].agent_id.as_str());
        framework.launch_on(&offers[0], vec![sleeper("t")]).await?;
        framework.wait_for_state("t", TaskState::TaskRunning).await?;
        for (id, agent, expected) in [
            ("u1", None, without_agent),
            ("u2", Some(own_agent), on_agent),
            ("u3", Some("strange"), without_agent),
        ] {
            framework.call(kill(id, agent, None)).await?;
            let status = framework.next_update(id, 0).await?;
            anyhow::ensure!(status.state() == expected, "{id}: {status:?}");
            anyhow::ensure!(
                status.reason() == Reason::Reconciliation && status.uuid.is_none(),
                "{id}: {status:?}"
            );
        }
        // A kill that names the wrong agent has no effect.
        framework.call(kill("t", Some(other_agent), None)).await?;
        framework.call(kill("t", Some("strange"), None)).await?;
        framework.read_for(QUIET_PERIOD / 2).await?;
        let states = framework.states_of("t");
        anyhow::ensure!(states == [TaskState::TaskStarting, TaskState::TaskRunning], "{states:?}");
        framework.call(kill("t", Some(own_agent), None)).await?;
        framework.wait_for_state("t", TaskState::TaskKilled).await?;
        framework.tear_down().await?;
    }
    Ok(())
}

/// Part of scenario 50: a kill follows the launch of a command task to its agent.
pub(crate) async fn check_kill_in_flight(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(durable("hasty")).await?;
    let offer = framework.offer().await?;
    let index = cx.agent_index(offer.agent_id.as_str()).await?;

    // An agent can finish a launch before it reads the next event, even if both have already arrived. This server never
    // responds, so the download keeps the task in its launch until the kill is read.
    let silent_server = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/file", silent_server.local_addr()?);
    let marker = cx.scratch("ran");
    let mut launched = task("t", &format!("echo x >> {}; exec sleep 1000", marker.display()));
    launched.command.get_or_insert_default().uris.push(Uri { value: Some(url), ..Default::default() });

    cx.pause_agent(index);
    let sent = async {
        framework.launch_on(&offer, vec![launched]).await?;
        framework.kill("t").await?;
        // A 202 does not imply a commit, and the kill is sent only once committed. A later commit proves that it is.
        cx.subscribe(info("later")).await.map(drop)
    };
    let sent = sent.await;
    cx.resume_agent(index);
    sent?;

    let status = framework.wait_for_state("t", TaskState::TaskKilled).await?;
    anyhow::ensure!(status.reason() == Reason::TaskKilledDuringLaunch, "{status:?}");
    let states = framework.states_of("t");
    anyhow::ensure!(!states.contains(&TaskState::TaskRunning), "{states:?}");
    anyhow::ensure!(!marker.exists(), "the command ran");
    // All resources return, in one offer or two: the launch's remainder may have been offered before the kill.
    let agent = offer.agent_id.clone();
    framework
        .wait("the whole agent on offer", |this| {
            let agent_offers = this.offers.iter().filter(|candidate| candidate.agent_id == agent);
            (total_cpus(agent_offers) == AGENT_SIZE.0).then_some(())
        })
        .await
}

pub(crate) async fn check_command_executor_shutdown(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(info("shuts down")).await?;
    let agent = framework.run(vec![sleeper("t"), sleeper("other")]).await?;
    framework.call(shutdown("t", "strange")).await?;
    framework.call(shutdown("nobody", &agent)).await?;
    framework.read_for(QUIET_PERIOD / 2).await?;
    anyhow::ensure!(framework.states_of("t").len() == 2, "{:?}", framework.states_of("t"));
    // A command executor has the ID of its task.
    framework.call(shutdown("t", &agent)).await?;
    let status = framework.wait("a terminal update for t", |this| {
        this.updates_of("t").find(|status| status.state().is_terminal()).cloned()
    });
    let status = status.await?;
    anyhow::ensure!(status.uuid.is_some(), "{status:?}");
    framework.read_for(QUIET_PERIOD / 2).await?;
    anyhow::ensure!(framework.states_of("other").len() == 2, "{:?}", framework.states_of("other"));
    Ok(())
}
