//! Scenario 109: nested containers, and attaching to their input and output.

use anyhow::Context as _;
use futures::StreamExt as _;
use serde_json::{Value, json};
use tepui_proto::v1::agent::{Call, ProcessIo, Response, process_io};
use tepui_proto::v1::{self, TaskState};
use tepui_proto::{recordio, wire};
use tokio::sync::mpsc;

use super::c_containers::default_executor;
use super::c_executors::group;
use super::h_agent_endpoints::agent_address;
use crate::conformance::Context;
use crate::conformance::wire::messages::{Named, accept, lasting, launch, task};
use crate::conformance::wire::{Framework, Stream};

/// Client for the operator API of a task's agent.
struct Agent<'a> {
    cx: &'a Context,
    address: String,
}

impl Agent<'_> {
    /// Sends a call with one field set; the call's type is derived from the field's name.
    async fn call(&self, member: &str, value: Value) -> anyhow::Result<crate::conformance::wire::Answer> {
        self.cx.http.post(&self.address, "/api/v1", &[], &of(member, value)?).await
    }

    /// Waits for a container to terminate.
    async fn wait(&self, id: &Value) -> anyhow::Result<Value> {
        let answer = self.call("wait_container", json!({"container_id": id})).await?.expect(200)?;
        let answer: Response = answer.message(self.cx.media)?;
        Ok(json!(answer.wait_container.context("the response lacks its field")?))
    }

    /// Attaches to a container's input. Returns a sender for the input records and a task that yields the response
    /// status.
    fn tell(
        &self,
        id: &Value,
    ) -> anyhow::Result<(mpsc::Sender<Value>, tokio::task::JoinHandle<anyhow::Result<u16>>)> {
        let (input, told) = mpsc::channel::<Value>(4);
        let media = self.cx.media;
        let record = move |value: Value| {
            anyhow::Ok(recordio::frame(&wire::encode(media, &of("attach_container_input", value)?)))
        };
        let first = record(json!({"type": "CONTAINER_ID", "container_id": id}))?;
        let rest = futures::stream::unfold(told, |mut told| async { Some((told.recv().await?, told)) });
        let rest = rest.map(move |io| record(json!({"type": "PROCESS_IO", "process_io": io})));
        let body = futures::stream::once(std::future::ready(Ok(first))).chain(rest);
        let (http, address) = (self.cx.http.clone(), self.address.clone());
        let telling = tokio::runtime::Handle::current().spawn(async move {
            let headers =
                [("content-type", "application/recordio"), ("message-content-type", media.as_str())];
            let body = reqwest::Body::wrap_stream(body.map(|record| record.map_err(std::io::Error::other)));
            Ok(http.send("POST", &address, "/api/v1", &headers, body).await?.status)
        });
        Ok((input, telling))
    }
}

fn of(member: &str, value: Value) -> anyhow::Result<Call> {
    Ok(serde_json::from_value(json!({"type": member.to_uppercase(), member: value}))?)
}

/// Reads records until stdout contains `until`, or to the end if it is empty. Returns stdout and stderr.
async fn hear(stream: &mut Stream, until: &str) -> anyhow::Result<(String, String)> {
    let (mut output, mut errors) = (Vec::new(), Vec::new());
    while !String::from_utf8_lossy(&output).contains(until) || until.is_empty() {
        let Some(io) = stream.next::<ProcessIo>().await? else { break };
        let Some(data) = io.data else { continue };
        match data.r#type() {
            process_io::data::Type::Stdout => output.extend_from_slice(data.data()),
            _ => errors.extend_from_slice(data.data()),
        }
    }
    Ok((String::from_utf8(output)?, String::from_utf8(errors)?))
}

fn stdin(text: &str) -> Value {
    use base64::Engine as _;
    let data = base64::engine::general_purpose::STANDARD.encode(text);
    json!({"type": "DATA", "data": {"type": "STDIN", "data": data}})
}

pub(crate) async fn nested(cx: &mut Context) -> anyhow::Result<()> {
    let mut framework = cx.subscribe(lasting("nested")).await?;
    let agent_id = framework.run(vec![task("t", "exec sleep 1000")]).await?;
    let running = framework.state("t", TaskState::TaskRunning).await?;
    let outer = running.container_status.and_then(|status| status.container_id).context("no container")?;
    let address = agent_address(cx, cx.agent_index(&agent_id).await?)?;
    let agent = Agent { cx, address };
    let outer = json!(outer);
    let inside = |name: &str, parent: &Value| json!({"value": name, "parent": parent});
    let shell = |line: &str| json!({"value": line});

    // Launching is idempotent, and a container can be waited for any number of times.
    let out = cx.scratch("starts");
    let child = inside("child", &outer);
    let line = format!("echo x >> {}; until test -e go; do sleep 0.02; done; exit 7", out.display());
    let launch = json!({"container_id": child, "command": shell(&line)});
    agent.call("launch_container", launch.clone()).await?.expect(200)?.empty()?;
    agent.call("launch_container", launch.clone()).await?.expect(202)?.empty()?;
    // The call's older name, which predates standalone containers.
    agent.call("launch_nested_container", launch).await?.expect(202)?.empty()?;
    let running = agent.call("remove_container", json!({"container_id": child})).await?;
    running.refuses(500)?.saying("has not terminated")?;
    // Second nesting level: the sandbox is inside its parent's.
    let grandchild = inside("grandchild", &child);
    let go = json!({"container_id": grandchild, "command": shell("touch ../../go")});
    let shown = agent.call("get_containers", json!({"show_nested": true})).await?.expect(200)?;
    let shown: Response = shown.message(cx.media)?;
    let shown = json!(shown.get_containers.context("the response lacks its field")?);
    let ids: Vec<&Value> =
        shown["containers"].as_array().into_iter().flatten().map(|one| &one["container_id"]).collect();
    anyhow::ensure!(ids == [&outer, &child], "{shown}");
    agent.call("launch_container", go).await?.expect(200)?;
    anyhow::ensure!(agent.wait(&grandchild).await?["exit_status"] == 0, "{grandchild}");
    let ended = agent.wait(&child).await?;
    anyhow::ensure!(ended["exit_status"] == 7 << 8, "{ended}");
    anyhow::ensure!(cx.written("starts").await? == "x\n", "started more than once");
    anyhow::ensure!(agent.wait(&child).await? == ended, "the termination status changed");
    agent.call("remove_container", json!({"container_id": child})).await?.expect(200)?.empty()?;
    agent.call("wait_container", json!({"container_id": child})).await?.refuses(404)?;

    // A kill sends the given signal, or SIGKILL by default.
    for (name, kill, status) in [("term", json!({"signal": 15}), 15), ("kill", json!({}), 9)] {
        let id = inside(name, &outer);
        let launch = json!({"container_id": id, "command": shell("exec sleep 1000")});
        agent.call("launch_container", launch).await?.expect(200)?;
        let mut kill = kill;
        kill["container_id"] = id.clone();
        agent.call("kill_container", kill).await?.expect(200)?.empty()?;
        anyhow::ensure!(agent.wait(&id).await?["exit_status"] == status, "{name}");
    }

    refusals(&agent, &outer).await?;
    Box::pin(session(&agent, &inside("talk", &outer))).await?;
    Box::pin(terminal(&agent, &inside("screen", &outer))).await?;

    Box::pin(tasks_at_terminals(agent.cx, &mut framework)).await?;

    // No nested container outlives the task.
    let last = inside("last", &outer);
    let mark = cx.scratch("alive");
    let line = format!("trap '' TERM; while :; do date > {}; sleep 0.02; done", mark.display());
    agent
        .call("launch_container", json!({"container_id": last, "command": shell(&line)}))
        .await?
        .expect(200)?;
    cx.written("alive").await?;
    framework.kill("t").await?;
    framework.state("t", TaskState::TaskKilled).await?;
    std::fs::remove_file(&mark)?;
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    anyhow::ensure!(!mark.exists(), "a nested container outlived its parent");
    Ok(())
}

async fn refusals(agent: &Agent<'_>, outer: &Value) -> anyhow::Result<()> {
    let child = json!({"value": "c", "parent": outer});
    let line = json!({"value": "true"});
    let stranger = json!({"value": "c", "parent": {"value": "nobody"}});
    let cases = [
        ("launch_container", json!({"container_id": child}), 400, "command"),
        ("launch_container", json!({"container_id": stranger, "command": line}), 400, "nobody"),
        ("launch_container", json!({"container_id": {"value": "c"}, "command": line}), 501, "parent"),
        (
            "launch_container",
            json!({"container_id": {"value": "a/b", "parent": outer}, "command": line}),
            400,
            "slash",
        ),
        ("wait_container", json!({"container_id": child}), 404, "cannot be found"),
        ("kill_container", json!({"container_id": child}), 404, "cannot be found"),
        ("remove_container", json!({"container_id": child}), 404, "cannot be found"),
        ("attach_container_output", json!({"container_id": child}), 404, "cannot be found"),
    ];
    for (member, value, status, word) in cases {
        let answer = agent.call(member, value.clone()).await?;
        answer.refuses(status).and_then(|answer| answer.saying(word)).with_context(|| value.to_string())?;
    }
    let none = json!({"container_id": child, "command": {"shell": false, "value": "/no/such/program"}});
    agent.call("launch_container", none).await?.refuses(400)?.saying("/no/such/program")?;
    // The failed launch leaves no container behind, so it can be retried.
    agent.call("wait_container", json!({"container_id": child})).await?.refuses(404)?;
    Ok(())
}

/// Checks a session over pipes: output reaches every attached client, and the end of input terminates the program.
async fn session(agent: &Agent<'_>, id: &Value) -> anyhow::Result<()> {
    let (http, address) = (&agent.cx.http, agent.address.as_str());
    let line = "echo ready; echo aside >&2; cat; exit 5";
    let open =
        of("launch_nested_container_session", json!({"container_id": id, "command": {"value": line}}))?;
    let mut said = http.open(address, "/api/v1", &[], &open).await?;
    anyhow::ensure!(hear(&mut said, "ready").await?.0 == "ready\n", "unexpected initial output");
    let attach = of("attach_container_output", json!({"container_id": id}))?;
    let mut also = http.open(address, "/api/v1", &[], &attach).await?;
    let (input, telling) = agent.tell(id)?;
    input.send(stdin("hello\n")).await?;
    hear(&mut said, "hello").await?;
    let (_second, refused) = agent.tell(id)?;
    anyhow::ensure!(refused.await?? == 409, "a second input attachment was accepted");
    input.send(stdin("")).await?;
    let rest = hear(&mut said, "").await?;
    anyhow::ensure!(rest.0.is_empty(), "{rest:?}");
    let heard = hear(&mut also, "").await?;
    anyhow::ensure!(heard.0 == "hello\n", "{heard:?}");
    anyhow::ensure!(telling.await?? == 200, "unexpected response to the input");
    anyhow::ensure!(agent.wait(id).await?["exit_status"] == 5 << 8, "{id}");

    // A session's container is killed when its client disconnects.
    let alone = json!({"value": "alone", "parent": id["parent"]});
    let command = json!({"value": "echo ready; exec sleep 1000"});
    let open = of("launch_nested_container_session", json!({"container_id": alone, "command": command}))?;
    let mut said = http.open(address, "/api/v1", &[], &open).await?;
    hear(&mut said, "ready").await?;
    drop(said);
    let ended = agent.wait(&alone).await?;
    anyhow::ensure!(ended["exit_status"] != 0, "{ended}");
    Ok(())
}

/// Checks a session with a terminal: window size, input and end of input.
async fn terminal(agent: &Agent<'_>, id: &Value) -> anyhow::Result<()> {
    let size = |rows: u32| json!({"window_size": {"rows": rows, "columns": 80}});
    let open = json!({"container_id": id,
        "command": {"value": "stty size; read line; stty size; cat >/dev/null; tty -s && exit 4"},
        "container": {"type": "MESOS", "tty_info": size(24)}});
    let open = of("launch_nested_container_session", open)?;
    let mut said = agent.cx.http.open(&agent.address, "/api/v1", &[], &open).await?;
    hear(&mut said, "24 80").await?;
    let (input, telling) = agent.tell(id)?;
    input.send(json!({"type": "CONTROL", "control": {"type": "TTY_INFO", "tty_info": size(50)}})).await?;
    input.send(stdin("next\n")).await?;
    hear(&mut said, "50 80").await?;
    input.send(stdin("")).await?;
    hear(&mut said, "").await?;
    anyhow::ensure!(telling.await?? == 200, "unexpected response to the input");
    anyhow::ensure!(agent.wait(id).await?["exit_status"] == 4 << 8, "{id}");
    Ok(())
}

/// Checks that a task, alone or in a group, has a terminal without an attached client, and that a client can attach
/// later.
async fn tasks_at_terminals(cx: &Context, framework: &mut Framework) -> anyhow::Result<()> {
    let offer = framework.offer_with_cpus(0.5).await?;
    let size = v1::tty_info::WindowSize { rows: Some(24), columns: Some(80) };
    let at_terminal = |id: &str| {
        let line = "stty size; read word; stty size; echo heard $word; tty -s && exit 4";
        let container = v1::ContainerInfo {
            r#type: Some(v1::container_info::Type::Mesos as i32),
            tty_info: Some(v1::TtyInfo { window_size: Some(size) }),
            ..Default::default()
        };
        v1::TaskInfo { agent_id: offer.agent_id.clone(), container: Some(container), ..task(id, line) }
    };
    let grouped = group(&default_executor("pod"), vec![at_terminal("grouped")], &offer);
    framework.call(accept(&[&offer], vec![launch(vec![at_terminal("single")]), grouped])).await?;
    let address = agent_address(cx, cx.agent_index(offer.agent_id.named()).await?)?;
    for id in ["single", "grouped"] {
        let running = framework.state(id, TaskState::TaskRunning).await?;
        let container = running.container_status.and_then(|status| status.container_id);
        let container = json!(container.with_context(|| format!("{id} has no container"))?);
        let agent = Agent { cx, address: address.clone() };
        // Operator tools launch a debug shell nested in any task.
        let beside = json!({"value": format!("beside-{id}"), "parent": container});
        let call = json!({"container_id": beside, "command": {"value": "exit 3"}});
        agent.call("launch_container", call).await?.expect(200)?;
        anyhow::ensure!(agent.wait(&beside).await?["exit_status"] == 3 << 8, "{beside}");
        let attach = of("attach_container_output", json!({"container_id": container}))?;
        let mut said = cx.http.open(&address, "/api/v1", &[], &attach).await?;
        let (input, telling) = agent.tell(&container)?;
        let larger = json!({"window_size": {"rows": 50, "columns": 80}});
        input.send(json!({"type": "CONTROL", "control": {"type": "TTY_INFO", "tty_info": larger}})).await?;
        input.send(stdin("word\n")).await?;
        let heard = hear(&mut said, "heard word").await?;
        anyhow::ensure!(heard.0.contains("50 80"), "{id}: {heard:?}");
        hear(&mut said, "").await?;
        anyhow::ensure!(telling.await?? == 200, "unexpected response to the input of {id}");
        let failed = framework.state(id, TaskState::TaskFailed).await?;
        anyhow::ensure!(failed.message().contains('4'), "{failed:?}");
    }
    Ok(())
}
