//! Scenario 106: the operator event stream.

use tepui_proto::v1::TaskState;
use tepui_proto::v1::master::{Event, event::Type};

use crate::conformance::Context;
use crate::conformance::context::HEARTBEAT_INTERVAL;
use crate::conformance::wire::messages::{OptionalId, durable, info, sleeper, task};
use crate::conformance::wire::{EventStream, next_with_timeout};

/// Reads events until `found` returns `Some`, and appends them to `seen`.
pub(crate) async fn read_until<T>(
    stream: &mut EventStream,
    seen: &mut Vec<Event>,
    what: &str,
    mut found: impl FnMut(&Event) -> Option<T>,
) -> anyhow::Result<T> {
    let start = std::time::Instant::now();
    loop {
        let event: Event = next_with_timeout(stream)
            .await?
            .ok_or_else(|| anyhow::anyhow!("the stream ended before {what}; seen {:?}", kinds(seen)))?;
        let picked = found(&event);
        seen.push(event);
        if let Some(picked) = picked {
            return Ok(picked);
        }
        anyhow::ensure!(
            start.elapsed() < crate::conformance::WAIT_TIMEOUT,
            "no {what}; seen {:?}",
            kinds(seen)
        );
    }
}

fn kinds(seen: &[Event]) -> Vec<&'static str> {
    seen.iter().map(|event| event.r#type().as_str_name()).filter(|name| *name != "HEARTBEAT").collect()
}

pub(crate) async fn check_event_stream(cx: &mut Context) -> anyhow::Result<()> {
    let mut earlier = cx.subscribe(durable("earlier")).await?;
    earlier.release_offers().await?;
    let mut stream = cx.operator_stream().await?;
    anyhow::ensure!(stream.header("mesos-stream-id").is_none(), "the operator stream has a stream ID");
    let mut seen = Vec::new();
    let first = read_until(&mut stream, &mut seen, "SUBSCRIBED", |event| Some(event.clone())).await?;
    let subscribed = first.subscribed.unwrap_or_default();
    anyhow::ensure!(
        subscribed.heartbeat_interval_seconds() == HEARTBEAT_INTERVAL.as_secs_f64(),
        "{subscribed:?}"
    );
    let state = subscribed.get_state.unwrap_or_default();
    anyhow::ensure!(state.get_agents.unwrap_or_default().agents.len() == 2, "agents of the snapshot");
    let frameworks = state.get_frameworks.unwrap_or_default().frameworks;
    let infos = frameworks.iter().filter_map(|entry| entry.framework_info.as_ref());
    anyhow::ensure!(infos.clone().any(|info| info.id.as_str() == earlier.id), "{frameworks:?}");
    let second = read_until(&mut stream, &mut seen, "HEARTBEAT", |event| Some(event.r#type())).await?;
    anyhow::ensure!(second == Type::Heartbeat, "{second:?} instead of HEARTBEAT");

    let mut framework = cx.subscribe(info("watched")).await?;
    read_until(&mut stream, &mut seen, "FRAMEWORK_ADDED", |event| {
        let info = event.framework_added.as_ref()?.framework.as_ref()?.framework_info.as_ref()?;
        (info.id.as_str() == framework.id).then_some(())
    })
    .await?;
    framework.run(vec![task("t", "sleep 0.3")]).await?;
    framework.wait_for_state("t", TaskState::TaskFinished).await?;
    read_until(&mut stream, &mut seen, "TASK_UPDATED to FINISHED", |event| {
        let updated = event.task_updated.as_ref()?;
        (updated.state() == TaskState::TaskFinished && updated.framework_id.as_str() == framework.id)
            .then_some(())
    })
    .await?;
    // TASK_ADDED comes first, then the task's states, each once and in order.
    let of_task = seen.iter().filter_map(|event| {
        let added = event.task_added.as_ref().map(|_| "added".to_owned());
        added.or(event.task_updated.as_ref().map(|updated| {
            updated.status.as_ref().map_or("", |status| status.state().as_str_name()).to_owned()
        }))
    });
    let order: Vec<String> = of_task.collect();
    let full = ["added", "TASK_STARTING", "TASK_RUNNING", "TASK_FINISHED"];
    let mut rest = full.iter();
    // Consecutive states within one batch may be reported as the last of them.
    let in_order = order.iter().all(|entry| rest.any(|expected| expected == entry));
    anyhow::ensure!(in_order && order.first().is_some_and(|entry| entry == "added"), "{order:?}");
    framework.tear_down().await?;
    read_until(&mut stream, &mut seen, "FRAMEWORK_REMOVED", |event| {
        let info = event.framework_removed.as_ref()?.framework_info.as_ref()?;
        (info.id.as_str() == framework.id).then_some(())
    })
    .await?;
    read_until(&mut stream, &mut seen, "a later HEARTBEAT", |event| {
        (event.r#type() == Type::Heartbeat).then_some(())
    })
    .await?;
    Ok(())
}

pub(crate) async fn check_agent_events(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(durable("watched")).await?;
    let agent = framework.run(vec![sleeper("t")]).await?;
    let index = cx.agent_index(&agent).await?;
    let mut stream = cx.operator_stream().await?;
    let mut seen = Vec::new();
    cx.pause_agent(index);
    let removed =
        read_until(&mut stream, &mut seen, "AGENT_REMOVED", |event| event.agent_removed.clone()).await;
    cx.resume_agent(index);
    anyhow::ensure!(removed?.agent_id.as_str() == agent, "another agent was removed");
    let added = read_until(&mut stream, &mut seen, "AGENT_ADDED", |event| event.agent_added.clone()).await?;
    let info = added.agent.and_then(|agent| agent.agent_info).unwrap_or_default();
    anyhow::ensure!(info.id.as_str() == agent, "{info:?}");
    Ok(())
}
