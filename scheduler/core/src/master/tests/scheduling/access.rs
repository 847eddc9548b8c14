//! Tests of the authorization of subscriptions, launches and offer operations.

use serde_json::{Value, json};
use tepui_proto::v1::{self, TaskState, task_status::Reason};

use crate::authorization::Verdict;
use crate::master::{Config, OperatorCall, Reply};
use crate::registry::{Preset, SecurityMode};
use crate::testing::{
    FrameworkPeer, Harness, framework_info, launch_group, reserve, reserved, task, unreserve,
};
use crate::validation::RejectionKind;

fn cluster(mode: SecurityMode, principal: &str) -> Harness {
    let mut harness = Harness::new();
    harness.secure(mode);
    harness.act_as(principal);
    harness
}

fn subscribe_error(harness: &mut Harness, info: &v1::FrameworkInfo) -> String {
    let peer = harness.subscribe(info.clone(), None);
    harness.error(&peer)
}

/// Launches a task with these fields replaced. Returns the denial, or `None` if the task was committed.
fn launch(mut harness: Harness, info: v1::FrameworkInfo, fields: &Value) -> Option<String> {
    harness.agent("cpus:4;mem:1024");
    let peer = harness.framework_with(info);
    let offer = harness.offer(&peer);
    let mut info = json!(task("t", "cpus:1;mem:64"));
    info.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    harness.accept(&peer, &[&offer], vec![serde_json::from_value(info).unwrap()]);
    if !harness.registry.tasks.is_empty() {
        return None;
    }
    let status = harness.update(&peer);
    assert_eq!(
        (status.state(), status.reason()),
        (TaskState::TaskError, Reason::TaskUnauthorized),
        "{status:?}"
    );
    assert_eq!(harness.audit_events.last().unwrap().to_string(), status.message());
    status.message
}

fn container(key: &str, value: Value) -> Value {
    json!({ "container": { "type": "MESOS", key: value } })
}

fn volume(at: &str, key: &str, value: Value) -> Value {
    container("volumes", json!([{ "mode": "RW", "container_path": at, key: value }]))
}

fn fetching(uri: &str) -> Value {
    json!({ "command": { "value": "x", "uris": [{ "value": uri }] } })
}

fn image(name: &str) -> Value {
    json!({ "type": "DOCKER", "docker": { "name": name } })
}

/// Moves a command or a container to a custom executor.
fn in_executor(fields: &Value) -> Value {
    let mut executor = json!({ "executor_id": { "value": "e" }, "command": { "value": "x" } });
    executor.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    json!({ "command": null, "executor": executor })
}

#[test]
fn only_the_administrator_runs_as_root() {
    let command = |user: &str| json!({ "command": { "value": "x", "user": user } });
    for (user, fields) in [
        ("", json!({})),
        ("0", json!({})),
        ("nobody", command("root")),
        ("nobody", command("")),
        ("nobody", command("0")),
        ("nobody", in_executor(&command("root"))),
        ("nobody", json!({ "health_check": command("root") })),
        ("nobody", json!({ "check": { "type": "COMMAND", "command": command("root") } })),
    ] {
        let info = v1::FrameworkInfo { user: Some(user.to_owned()), ..framework_info("f") };
        let denial = launch(cluster(SecurityMode::Strict, "alice"), info.clone(), &fields);
        assert!(denial.is_some_and(|text| text.contains("user 'root'")), "{fields}");
        assert_eq!(launch(cluster(SecurityMode::Strict, "admin"), info.clone(), &fields), None);
        let no_root = Harness::with(Config { root_submissions: false, ..Config::default() });
        assert!(launch(no_root, info, &fields).unwrap().contains("--root-submissions"));
    }
}

fn docker(key: &str, value: &str) -> Value {
    let docker = json!({ "image": "a", "parameters": [{ "key": key, "value": value }] });
    let source = json!({ "type": "DOCKER_VOLUME", "docker_volume": { "driver": "local", "name": "data" } });
    let volumes = json!([{ "mode": "RW", "container_path": "/data", "source": source }]);
    json!({ "container": { "type": "DOCKER", "docker": docker, "volumes": volumes } })
}

#[test]
fn only_the_administrator_adds_privileges_to_a_container() {
    let capabilities =
        container("linux_info", json!({ "effective_capabilities": { "capabilities": ["SETUID"] } }));
    let mut unconfined = docker("env", "A=b");
    unconfined["container"]["linux_info"] = json!({ "seccomp": { "unconfined": true } });
    let privileged = "run_privileged_containers";
    for (fields, action, amounts_to_root) in [
        (capabilities, "add_capabilities", true),
        (docker("cap-add", "ALL"), "add_capabilities", true),
        (docker("cap-add", "cap_net_bind_service"), "add_capabilities", false),
        (docker("device", "/dev/fuse:/dev/f"), "use_devices", false),
        (docker("gpus", "all"), "use_devices", false),
        (container("docker", json!({ "image": "a", "privileged": true })), privileged, true),
        (docker("privileged", "true"), privileged, true),
        (docker("security-opt", "no-new-privileges:false"), privileged, true),
        (docker("pid", "host"), privileged, true),
        (docker("unknown", ""), privileged, true),
        (unconfined, privileged, true),
    ] {
        for fields in [in_executor(&fields), fields] {
            let launch_in = |harness| launch(harness, framework_info("f"), &fields);
            let denial = launch_in(cluster(SecurityMode::Strict, "alice"));
            assert!(denial.is_some_and(|text| text.contains(action)), "{fields}");
            assert_eq!(launch_in(cluster(SecurityMode::Strict, "admin")), None);
            let denial = launch_in(Harness::with(Config { root_submissions: false, ..Config::default() }));
            assert_eq!(denial.is_some_and(|text| text.contains("--root-submissions")), amounts_to_root);
        }
    }
}

#[test]
fn only_the_administrator_reaches_host_paths() {
    let launch_as =
        |name, fields: &Value| launch(cluster(SecurityMode::Strict, name), framework_info("f"), fields);
    let sandbox =
        |path: &str| json!({ "type": "SANDBOX_PATH", "sandbox_path": { "type": "SELF", "path": path } });
    for fields in [
        fetching("/srv/a"),
        fetching("file:///srv/a"),
        fetching("file://srv/a"),
        fetching("../a"),
        fetching(" /srv/a"),
        fetching("\tfile:///srv/a"),
        fetching("\u{a0}../a"),
        json!({ "command": { "value": "true", "environment": { "variables": [{
            "name": "TEPUI_SECRET_FILE:/etc/a",
            "type": "SECRET",
            "secret": { "type": "VALUE", "value": { "data": "eA==" } },
        }] } } }),
        volume("v", "host_path", json!("/srv")),
        volume("v", "host_path", json!("a/../..")),
        volume("/etc", "host_path", json!("own")),
        volume("v", "source", json!({ "type": "HOST_PATH", "host_path": { "path": "/srv" } })),
        volume("v", "source", sandbox("..")),
        docker("volume", "/srv:/v"),
        volume("v", "source", json!({ "type": "DOCKER_VOLUME", "docker_volume": { "name": "/srv" } })),
        volume("v", "image", image("../a")),
        container("mesos", json!({ "image": image("/srv/a") })),
    ] {
        for fields in [in_executor(&fields), fields] {
            assert!(
                launch_as("alice", &fields).is_some_and(|text| text.contains("access_host_paths")),
                "{fields}"
            );
            assert_eq!(launch_as("admin", &fields), None);
        }
    }
    for fields in [
        fetching("https://example.invalid/a"),
        fetching("spark.tgz"),
        docker("volume", "own:/v"),
        docker("cap-drop", "ALL"),
        volume("v", "source", sandbox("own")),
        container("mesos", json!({ "image": image("library/alpine:3") })),
    ] {
        assert_eq!(launch_as("alice", &fields), None);
    }
}

#[test]
fn a_task_group_is_denied_as_a_whole_if_its_executor_would_be_root() {
    let mut harness = cluster(SecurityMode::Strict, "alice");
    harness.agent("cpus:4;mem:1024");
    let peer = harness.framework_with(v1::FrameworkInfo { user: Some("root".into()), ..framework_info("f") });
    let offer = harness.offer(&peer);
    let mut tasks = vec![task("a", "cpus:1"), task("b", "cpus:1")];
    for task in &mut tasks {
        task.agent_id.clone_from(&offer.agent_id);
        task.command.as_mut().unwrap().user = Some("nobody".into());
    }
    tasks[0].executor =
        serde_json::from_value(json!({ "type": "DEFAULT", "executor_id": { "value": "e" } })).unwrap();
    assert_eq!(harness.accept_with(&peer, &[&offer], vec![launch_group(tasks)], None), 202);
    let reasons: Vec<_> = harness.statuses(&peer).iter().map(v1::TaskStatus::reason).collect();
    assert_eq!(reasons, [Reason::TaskGroupUnauthorized; 2]);
}

#[test]
fn a_declared_principal_gets_no_secrets_in_mode_mixed() {
    let secret = json!({ "type": "REFERENCE", "reference": { "name": "db" } });
    let variables = json!([{ "name": "A", "type": "SECRET", "secret": secret }]);
    let info = v1::FrameworkInfo { principal: Some("alice".into()), ..framework_info("f") };
    for fields in [
        json!({ "command": { "value": "x", "environment": { "variables": variables } } }),
        volume("v", "source", json!({ "type": "SECRET", "secret": secret })),
    ] {
        assert!(
            launch(cluster(SecurityMode::Mixed, ""), info.clone(), &fields).unwrap().contains("use_secrets")
        );
        assert_eq!(launch(cluster(SecurityMode::Mixed, "alice"), info.clone(), &fields), None);
    }
    assert_eq!(launch(cluster(SecurityMode::Mixed, ""), info, &fetching("/srv/a")), None);
}

#[test]
fn a_framework_stays_in_its_roles_and_with_its_owner() {
    let mut harness = cluster(SecurityMode::Strict, "alice");
    let peer = harness.framework("f");
    let in_role =
        |peer: &FrameworkPeer, role: &str| v1::FrameworkInfo { role: Some(role.into()), ..peer.info.clone() };
    assert!(subscribe_error(&mut harness, &in_role(&peer, "bob")).contains("register_frameworks"));
    for (role, status) in [("bob", 403), ("alice", 200)] {
        let call = json!({ "type": "UPDATE_FRAMEWORK", "update_framework": { "framework_info": in_role(&peer, role) } });
        assert_eq!(harness.call(&peer, serde_json::from_value(call).unwrap()), status);
    }
    harness.hold();
    let chosen =
        v1::FrameworkInfo { id: Some(v1::FrameworkId { value: Some("x".into()) }), ..framework_info("g") };
    harness.subscribe(chosen.clone(), None);
    harness.act_as("bob");
    assert!(subscribe_error(&mut harness, &chosen).contains("another principal"));
    harness.commit();
    assert!(subscribe_error(&mut harness, &peer.info).contains("cannot be changed"));
    assert!(!harness.is_closed(peer.connection));
    harness.put_user("alice", Preset::Revoked);
    harness.advance(harness.config.heartbeat_interval_ms + 1);
    assert!(harness.error(&peer).contains("revoked"));
}

#[test]
fn a_framework_without_a_principal_gets_one_during_migration() {
    let mut harness = cluster(SecurityMode::Mixed, "");
    let (early, late) = (harness.framework("early"), harness.framework("late"));
    assert_eq!(harness.audit_events.last().unwrap().verdict, Verdict::WouldDeny);
    harness.act_as("alice");
    harness.resubscribe(&early);
    harness.secure(SecurityMode::Strict);
    harness.resubscribe(&early);
    assert!(subscribe_error(&mut harness, &late.info).contains("takeover"));
}

#[test]
fn a_reservation_cannot_be_removed_or_moved_by_another_submitter() {
    let mut harness = cluster(SecurityMode::Strict, "");
    let agent = harness.agent("cpus:4;mem:1024").id;
    let cpus = |role: &str, principal: &str| {
        let mut list = reserved("cpus:1", &[role]);
        list[0].reservations[0].principal = Some(principal.to_owned());
        list
    };
    let mut moving = reserve(cpus("bob", "bob"));
    moving.reserve.as_mut().unwrap().source = cpus("alice", "alice");
    for (principal, operation, is_allowed) in [
        ("bob", reserve(cpus("alice", "bob")), false),
        ("alice", reserve(cpus("alice", "alice")), true),
        ("bob", moving, false),
        ("bob", unreserve(cpus("alice", "alice")), false),
        ("alice", unreserve(cpus("alice", "alice")), true),
    ] {
        harness.act_as(principal);
        let call = OperatorCall::Operate { agent: agent.clone(), operation: Box::new(operation) };
        match harness.operator(call, None).unwrap() {
            Reply::Rejected { kind, reason } => {
                assert!(!is_allowed && kind == RejectionKind::Forbidden, "{reason}")
            }
            _ => assert!(is_allowed),
        }
    }
}
