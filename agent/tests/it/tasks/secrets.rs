//! Tests of the delivery of secrets, with those of type VALUE. `tests/system/security` covers references.

use std::fs;

use tepui_proto::v1;
use tepui_testkit::{Prerequisite, require};
use v1::TaskState as State;

use crate::containers::namespaces::{container, host_program_volumes, image_container, save_image};
use crate::fixture::{TestAgent, wait_for_lines};
use crate::mock_master::{Master, shell};

fn secret(data: &'static [u8]) -> Option<v1::Secret> {
    let value = Some(v1::secret::Value { data: Some(data.into()) });
    Some(v1::Secret { r#type: Some(v1::secret::Type::Value.into()), reference: None, value })
}

fn file(path: &str) -> v1::Volume {
    let r#type = Some(v1::volume::source::Type::Secret.into());
    let source = Some(v1::volume::Source { r#type, secret: secret(b"in a file"), ..Default::default() });
    let mode = Some(v1::volume::Mode::Ro.into());
    v1::Volume { container_path: Some(path.to_owned()), source, mode, ..Default::default() }
}

fn task(id: &str, line: &str, secret: Option<v1::Secret>, container: v1::ContainerInfo) -> v1::TaskInfo {
    let mut task = v1::TaskInfo { container: Some(container), ..shell(id, line) };
    let r#type = Some(v1::environment::variable::Type::Secret.into());
    let variables =
        vec![v1::environment::Variable { name: Some("WORD".to_owned()), r#type, value: None, secret }];
    task.command.as_mut().unwrap().environment = Some(v1::Environment { variables });
    task
}

#[tokio::test]
async fn a_task_and_its_check_have_the_secrets_until_it_terminates() {
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let line = "echo $WORD $(cat keys/a)";
    let mut task =
        task("t", &format!("{line}; exec sleep 1000"), secret(b"hush"), container(vec![file("keys/a")]));
    task.health_check = Some(v1::HealthCheck {
        r#type: Some(v1::health_check::Type::Command.into()),
        command: shell("", &format!("{line} > part; mv part checked")).command,
        delay_seconds: Some(0.0),
        ..Default::default()
    });
    master.run(task, 1).await;
    for name in ["stdout", "checked"] {
        assert_eq!(wait_for_lines(&agent.sandbox("t").join(name)).await.trim(), "hush in a file");
    }
    let stored = fs::canonicalize(agent.sandbox("t").join("keys/a")).unwrap();
    assert!(!stored.starts_with(agent.work_dir()));
    master.kill("t", 0).await;
    master.update("t", State::TaskKilled).await;
    assert!(!stored.parent().unwrap().exists());
}

#[tokio::test]
async fn an_unusable_secret_fails_the_task() {
    let master = Master::start().await;
    let _agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let cases = [
        (secret(b"a\0b"), "a", "use a file instead"),
        (secret(b"a"), "../a", "without '..'"),
        (secret(b"a"), "/a", "relative to the sandbox"),
        (secret(b"a"), "stdout", "secret file 'stdout'"),
        (Some(v1::Secret::default()), "a", "expected type REFERENCE"),
        (tepui_proto::secret::parse_binding("db").unwrap().secret, "a", "secure cluster"),
    ];
    for (number, (secret, path, expected)) in (1..).zip(cases) {
        let id = format!("t{number}");
        master.run(task(&id, "true", secret, container(vec![file(path)])), number).await;
        let status = master.update(&id, State::TaskFailed).await;
        assert!(status.message().contains(expected), "{status:?}");
    }
}

#[tokio::test]
async fn a_task_with_an_image_has_its_secret_files() {
    if !require(Prerequisite::Root) {
        return;
    }
    let (master, images) = (Master::start().await, tempfile::tempdir().unwrap());
    save_image(&images.path().join("tool:1.tar"));
    let agent = TestAgent::start_with(vec![master.address.clone()], |config| {
        config.image_dir = Some(images.path().to_owned());
    })
    .await;
    master.registration(1).await;
    let volumes = [host_program_volumes(), vec![file("a"), file("/run/keys/b")]].concat();
    let line = "echo $WORD, $(cat $MESOS_SANDBOX/a), $(cat /run/keys/b)";
    master.run(task("t", line, secret(b"hush"), image_container("tool:1", volumes)), 1).await;
    master.update("t", State::TaskFinished).await;
    assert_eq!(
        fs::read_to_string(agent.sandbox("t").join("stdout")).unwrap(),
        "hush, in a file, in a file\n"
    );
}
