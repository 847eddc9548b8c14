//! Tests of a task's files and init steps, and of checks on its own address.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use serde_json::{Value, json};
use tepui_proto::{task_setup, v1};
use tepui_testkit::image::{BUSYBOX, TestImage};
use tepui_testkit::{Prerequisite, require};
use v1::TaskState as State;

use crate::fixture::{TestAgent, wait_for_lines};
use crate::mock_master::{Master, shell};

/// Returns a task with the variable `a.b`, which a shell would drop, and the secret `WORD`.
fn build_task(id: &str, line: &str, setup: &Value) -> v1::TaskInfo {
    let variables = json!({"variables": [
        {"name": "a.b", "value": "dotted"},
        {"name": "WORD", "type": "SECRET", "secret": {"type": "VALUE", "value": {"data": "aHVzaA=="}}},
        {"name": task_setup::VARIABLE, "value": setup.to_string()},
    ]});
    let mut task = shell(id, line);
    let command = task.command.as_mut().unwrap();
    command.environment = Some(serde_json::from_value(variables).unwrap());
    command
        .uris
        .push(v1::command_info::Uri { value: Some(task_setup::GUARD_URI.to_owned()), ..Default::default() });
    task
}

#[tokio::test]
async fn files_and_init_steps_precede_the_command() {
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let files = json!([
        {"path": "conf/plain", "content": "${a.b} $${x}\n", "template": true, "mode": 0o640},
        {"path": "conf/secret", "content": "${WORD}\n", "template": true},
        {"path": "raw", "content": "${WORD}\n"},
    ]);
    let setup = json!({"files": files, "init": ["cat conf/* raw", "echo $WORD:$TEPUI_TASK_SETUP"]});
    master.run(build_task("t", "echo > started; exec sleep 1000", &setup), 1).await;
    master.update("t", State::TaskRunning).await;

    let sandbox = agent.sandbox("t");
    wait_for_lines(&sandbox.join("started")).await;
    assert_eq!(fs::read_to_string(sandbox.join("stdout")).unwrap(), "dotted ${x}\nhush\n${WORD}\nhush:\n");
    let read_mode = |name| fs::metadata(sandbox.join(name)).unwrap().permissions().mode() & 0o777;
    assert_eq!(["conf/plain", "conf/secret", "raw"].map(read_mode), [0o640, 0o600, 0o644]);
    master.kill("t", 0).await;
    master.update("t", State::TaskKilled).await;
    assert!(sandbox.join("conf/secret").is_symlink() && !sandbox.join("conf/secret").exists());

    master.run(build_task("slow", "true", &json!({"init": ["sleep 1000"]})), 2).await;
    while master.update("slow", State::TaskStarting).await.message() != "running init step 1 of 1" {}
    master.kill("slow", 0).await;
    master.update("slow", State::TaskKilled).await;

    let failures = [
        (
            json!({"init": ["true", "exit 3", "echo no"]}),
            "init step 2 of 3 (\"exit 3\") exited with status 3",
        ),
        (
            json!({"files": [{"path": "a", "content": "\n${B}", "template": true}]}),
            "variable \"B\" in line 2",
        ),
        (
            json!({"working_dir": "missing", "init": ["echo no"]}),
            "failed to enter the working directory \"missing\" on the agent's host: No such file",
        ),
        (json!({"working_dir": "/dev/null"}), "Not a directory"),
        (json!({"files": [{"path": "/a", "content": ""}]}), "relative to the sandbox"),
        (json!({"files": [{"path": "../a", "content": ""}]}), "without '..'"),
    ];
    for (number, (setup, expected)) in (3..).zip(failures) {
        let id = format!("t{number}");
        master.run(build_task(&id, "echo no", &setup), number).await;
        let status = master.update(&id, State::TaskFailed).await;
        assert!(status.message().contains(expected), "{status:?}");
        assert_eq!(fs::read_to_string(agent.sandbox(&id).join("stdout")).unwrap(), "");
    }
}

#[tokio::test]
async fn an_entrypoint_sees_the_files_and_the_effects_of_init_steps() {
    if !require(Prerequisite::Containers(&[BUSYBOX])) {
        return;
    }
    let images = tempfile::tempdir().unwrap();
    let entrypoint = json!(["grep", "-aohE", "(is|a.b)=[a-z]+", "/tmp/made", "/proc/self/environ"]);
    let image = TestImage::busybox().config("Entrypoint", entrypoint).config("Cmd", json!([]));
    image.write_layout(&images.path().join("app"), "latest");
    let master = Master::start().await;
    let agent = TestAgent::start_with(vec![master.address.clone()], |config| {
        config.image_dir = Some(images.path().to_owned());
    })
    .await;
    master.registration(1).await;

    let files = json!([
        {"path": "/etc/app/plain", "content": "is=plain\n"},
        {"path": "/etc/app/secret", "content": "is=${WORD}\n", "template": true},
    ]);
    let setup = json!({"files": files, "init": ["cat * > /tmp/made"], "working_dir": "/etc/app"});
    let mut task = build_task("t", "", &setup);
    task.command.as_mut().unwrap().shell = Some(false);
    task.container =
        Some(serde_json::from_value(json!({"type": "DOCKER", "docker": {"image": "app"}})).unwrap());
    master.run(task, 1).await;
    master.update("t", State::TaskFinished).await;
    assert_eq!(
        fs::read_to_string(agent.sandbox("t").join("stdout")).unwrap(),
        "is=plain\nis=hush\na.b=dotted\n"
    );
}

#[tokio::test]
async fn a_check_reaches_a_server_that_listens_only_on_the_tasks_host() {
    let listener = std::net::TcpListener::bind(("127.0.0.2", tepui_testkit::reserve_port())).unwrap();
    let master = Master::start().await;
    let _agent = TestAgent::start(&master).await;
    master.registration(1).await;

    let mut task = shell("t", "sleep 1000");
    let variables = json!({"variables": [{"name": "TEPUI_TASK_HOST", "value": "127.0.0.2"}]});
    task.command.as_mut().unwrap().environment = Some(serde_json::from_value(variables).unwrap());
    let check = json!({"tcp": {"port": listener.local_addr().unwrap().port()}, "delay_seconds": 0});
    task.health_check = Some(serde_json::from_value(check).unwrap());
    master.run(task, 1).await;
    while master.update("t", State::TaskRunning).await.healthy != Some(true) {}
}
