//! Tests that commands do not inherit the agent's secrets, its inherited file descriptors or its ignored signals.

use std::fs;
use std::process::Command;

use tepui_proto::v1;
use v1::TaskState as State;

use crate::fixture::TestAgent;
use crate::mock_master::{Master, shell};

/// Set in the re-executed process, which has the environment under test.
const REEXEC_VARIABLE: &str = "TEPUI_TEST_INSIDE";

/// Re-executes the test in a new process, because the agent takes its environment and file descriptors from its
/// process.
fn reexec_test(name: &str) {
    let line = r#"trap "" HUP INT QUIT; exec 9</etc/passwd; exec "$0" "$@""#;
    let this = std::env::current_exe().unwrap();
    let output = Command::new("/bin/sh")
        .args(["-c", line])
        .arg(this)
        .args([name, "--exact"])
        .env(REEXEC_VARIABLE, "1")
        .env("TEPUI_PRINCIPAL", "ops")
        .env("TEPUI_SECRET", "hunter2")
        .env("MESOS_SECRET", "hunter2")
        .env("LIBPROCESS_SSL_KEY_FILE", "hunter2")
        .env("TEPUIX", "kept")
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success() && text.contains("1 passed"), "{text}");
}

#[tokio::test]
async fn a_command_inherits_no_secret_and_no_open_file() {
    if std::env::var_os(REEXEC_VARIABLE).is_none() {
        reexec_test("tasks::inherited::a_command_inherits_no_secret_and_no_open_file");
        return;
    }
    let master = Master::start().await;
    let agent = TestAgent::start(&master).await;
    master.registration(1).await;
    let line = "grep SigIgn /proc/$$/status; env; tr '\\0' '\\n' < /proc/$PPID/environ; echo files; for f in /proc/$$/fd/*; do readlink $f; done; true";
    let mut task = shell("t", line);
    let variable = v1::environment::Variable {
        name: Some("TEPUI_MASTERS".to_owned()),
        value: Some("from the task".to_owned()),
        ..Default::default()
    };
    task.command.as_mut().unwrap().environment = Some(v1::Environment { variables: vec![variable] });
    master.run(task, 1).await;
    master.update("t", State::TaskFinished).await;
    let out = fs::read_to_string(agent.sandbox("t").join("stdout")).unwrap();
    let (environment, files) = out.split_once("files\n").unwrap();
    // The higher signal numbers are reserved by libc.
    let ignored = environment.lines().next().and_then(|line| line.strip_prefix("SigIgn:\t")).unwrap();
    assert_eq!(u64::from_str_radix(ignored, 16).unwrap() & 0x7fff_ffff, 0, "{ignored}");
    for secret in ["hunter2", "TEPUI_PRINCIPAL", REEXEC_VARIABLE] {
        assert!(!environment.contains(secret), "{secret}\n{environment}");
    }
    for kept in ["TEPUI_MASTERS=from the task", "TEPUIX=kept", "PATH="] {
        assert!(environment.contains(kept), "{kept}\n{environment}");
    }
    assert!(files.contains("stdout") && !files.contains("passwd"), "{files}");
}
