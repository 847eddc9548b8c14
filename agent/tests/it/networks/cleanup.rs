//! Tests that networks leave nothing behind, whatever happens to the agent or a plugin.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::json;
use tepui_agent::{Config, Server};
use tepui_proto::tepui::agent_link::call;
use tepui_proto::v1::TaskState as State;

use super::host::{TestNode, configure, docker, gated_task, run_isolated, run_shell, task};
use crate::fixture::{wait_for, wait_for_lines};

const AGENT_VARIABLE: &str = "TEPUI_TEST_NETWORK_AGENT";

/// Waits until `count` different tasks whose names start with `prefix` have reached a state.
async fn wait_for_all(node: &TestNode, prefix: &str, count: usize, state: State) {
    let mut reached = BTreeSet::new();
    while reached.len() < count {
        let status = node.master.call(call::Type::Update).await.update.unwrap().status.unwrap();
        assert_ne!(status.state(), State::TaskFailed, "{}", status.message());
        let name = status.task_id.as_ref().unwrap().value();
        if status.state() == state && name.starts_with(prefix) {
            reached.insert(name.to_owned());
        }
    }
}

async fn assert_clean(node: &TestNode, dir: &Path) {
    wait_for("the runtime directories to be removed", || (node.agent.containers() == 0).then_some(())).await;
    assert_eq!(node.leftovers(dir), "");
}

#[tokio::test]
#[ignore = "the process that the crash test kills"]
async fn agent_process() {
    let Ok(arguments) = std::env::var(AGENT_VARIABLE) else { return };
    let [master, work_dir, dir]: [String; 3] = serde_json::from_str(&arguments).unwrap();
    let mut config = Config::new(vec![master], Path::new(&work_dir));
    config.port = 0;
    config.resources = Some("cpus:4;mem:1024;disk:1024;ports:[31000-32000]".to_owned());
    config.attributes = Some("rack:a;zone:3".to_owned());
    config.shim_command = Some(vec![env!("CARGO_BIN_EXE_tepui-agent-test").into(), "supervise".into()]);
    configure(&mut config, Path::new(&dir));
    Server::start(config).await.unwrap().run_until(std::future::pending()).await.unwrap();
}

#[test]
fn an_agent_that_is_killed_during_any_plugin_leaks_nothing() {
    run_isolated(async |dir| {
        let mut node = TestNode::start(dir).await;
        node.agent.stop_agent().await;
        let mut process = tokio::process::Command::new(std::env::current_exe().unwrap())
            .args(["--ignored", "--exact", "networks::cleanup::agent_process"])
            .env(AGENT_VARIABLE, json!([node.master.address, node.agent.work_dir(), dir]).to_string())
            .stdout(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        node.master.registration(2).await;
        let line =
            format!("until [ -e {} ]; do sleep 0.05; done", node.agent.work_dir().join("exit").display());
        node.run_until(gated_task("exits-unobserved", &line, 31000), State::TaskRunning).await;
        let steps =
            ["ADD-bridge", "ADD-portmap", "ADD-firewall", "DEL-firewall", "DEL-portmap", "DEL-bridge"];
        for (step, port) in steps.into_iter().zip(31001..) {
            node.launch(gated_task(step, "true", port)).await;
            wait_for_lines(&dir.join(format!("{step}.reached"))).await;
        }
        process.kill().await.unwrap();
        fs::write(node.agent.work_dir().join("exit"), "").unwrap();
        let leftovers = node.leftovers(dir);
        for kind in ["nsfs", "veth", "gated/10.1.0.2", "DNAT", "MASQUERADE", "CNI-FORWARD"] {
            assert!(leftovers.contains(kind), "{kind}: {leftovers}");
        }
        // The plugins of the killed agent continue only after the new one has started.
        node.start_agent(dir, |_| {}).await;
        fs::write(dir.join("open"), "").unwrap();
        wait_for_all(&node, "", steps.len() + 1, State::TaskFinished).await;
        assert_clean(&node, dir).await;
    });
}

#[test]
fn plugins_that_fail_or_hang_leak_nothing() {
    run_isolated(async |dir| {
        let mut node = TestNode::start(dir).await;
        node.launch(gated_task("ADD-bridge", "sleep 1000", 31000)).await;
        wait_for_lines(&dir.join("ADD-bridge.reached")).await;
        node.master.kill("ADD-bridge", 0).await;
        node.master.ping().await;
        fs::write(dir.join("open"), "").unwrap();
        node.master.update("ADD-bridge", State::TaskKilled).await;

        fs::write(dir.join("ADD-firewall.fail"), "").unwrap();
        let failed = node.run_until(gated_task("ADD-firewall", "true", 31001), State::TaskFailed).await;
        let expected = "ADD of CNI plugin 'gated-firewall' failed on network 'gated': injected failure";
        assert!(failed.message().contains(expected), "{}", failed.message());
        assert_eq!(node.leftovers(dir), "");

        // A failed DEL keeps the address leased until a retry succeeds.
        fs::write(dir.join("DEL-portmap.fail"), "").unwrap();
        node.run_until(gated_task("DEL-portmap", "true", 31002), State::TaskFinished).await;
        assert!(node.leftovers(dir).contains("gated/10.1.0."));
        fs::remove_file(dir.join("DEL-portmap.fail")).unwrap();
        assert_clean(&node, dir).await;

        node.agent.stop_agent().await;
        node.start_agent(dir, |config| config.network.plugin_timeout = Duration::from_secs(4)).await;
        fs::remove_file(dir.join("open")).unwrap();
        let failed = node.run_until(gated_task("ADD-portmap", "true", 31003), State::TaskFailed).await;
        assert!(failed.message().contains("timed out after 4s"), "{}", failed.message());
        let pid = wait_for_lines(&dir.join("ADD-portmap.reached")).await;
        assert_eq!(fs::read_to_string(format!("/proc/{}/cmdline", pid.trim())).unwrap_or_default(), "");
        assert_clean(&node, dir).await;
    });
}

#[test]
fn a_reboot_frees_the_addresses() {
    run_isolated(async |dir| {
        let mut node = TestNode::start(dir).await;
        let line = "until [ -e exit ]; do sleep 0.05; done";
        node.run_until(gated_task("t", line, 31000), State::TaskRunning).await;
        node.agent.stop_agent().await;
        fs::write(node.agent.sandbox("t").join("exit"), "").unwrap();
        wait_for("the task to exit", || node.agent.processes().is_empty().then_some(())).await;
        run_shell(&format!(
            "cd {}/meta; echo other > boot_id; rm containers/*/exit; umount containers/*/network/namespace
             for table in nat filter; do iptables -t $table -F; iptables -t $table -X; done",
            node.agent.work_dir().display()
        ));
        // The record is enough.
        fs::remove_file(dir.join("gated.conflist")).unwrap();
        assert!(node.leftovers(dir).contains("gated/10.1.0.2"));
        node.start_agent(dir, |_| {}).await;
        node.master.update("t", State::TaskFailed).await;
        wait_for("the release", || {
            (node.agent.containers() == 0 && node.leftovers(dir).is_empty()).then_some(())
        })
        .await;
    });
}

#[test]
#[ignore = "takes minutes; run by .ci/full containers"]
fn a_thousand_containers_leak_nothing() {
    const BATCH: u16 = 8;
    run_isolated(async |dir| {
        let mut node = TestNode::start(dir).await;
        let mut baseline = None;
        for round in 0..1000 / BATCH {
            let (prefix, ports) = (format!("round{round}-"), 31000..31000 + BATCH);
            for port in ports.clone() {
                node.launch(task(&format!("{prefix}{port}"), "sleep 1000", port, docker("BRIDGE", port)))
                    .await;
            }
            wait_for_all(&node, &prefix, BATCH.into(), State::TaskRunning).await;
            if round % 25 == 1 {
                node.agent.stop_agent().await;
                node.start_agent(dir, |_| {}).await;
            }
            for port in ports {
                node.master.kill(&format!("{prefix}{port}"), 0).await;
            }
            wait_for_all(&node, &prefix, BATCH.into(), State::TaskKilled).await;
            assert_clean(&node, dir).await;
            // The bridge and the shared chains stay, but must not grow.
            let shared = run_shell("iptables -S; iptables -t nat -S; ip -o -4 address; ip -o link | wc -l");
            assert_eq!(baseline.get_or_insert_with(|| shared.clone()), &shared);
        }
    });
}
