//! Tests of container networks, with the standard CNI plugins. Each runs in its own network namespace.

mod cleanup;
mod dns;
mod host;

use std::fs;

use serde_json::{Value, json};
use tepui_proto::v1::{self, TaskState as State};

use self::host::{TestNode, docker, run_isolated, run_shell, task};
use crate::containers::nested::call;
use crate::fixture::{wait_for, wait_for_lines};
use crate::mock_executor::MockExecutor;
use crate::mock_master::TEST_TIMEOUT;

/// Serves the container's `/etc` on port 8080.
const SERVER: &str = "exec busybox httpd -f -p 8080 -h /etc";

fn addresses(status: &v1::TaskStatus) -> Vec<&str> {
    let networks = &status.container_status.as_ref().unwrap().network_infos;
    networks.iter().flat_map(|network| &network.ip_addresses).map(|ip| ip.ip_address()).collect()
}

async fn download(url: &str) -> String {
    let line = format!("busybox wget -Y off -qO- http://{url} || true");
    wait_for(url, || Some(run_shell(&line)).filter(|body| !body.is_empty())).await
}

fn on_networks(networks: Value) -> Value {
    json!({"type": "MESOS", "network_infos": networks})
}

#[test]
fn bridged_containers_of_two_agents_publish_ports_and_survive_a_restart() {
    run_isolated(async |dir| {
        let (mut node, other) = (TestNode::start(dir).await, TestNode::start(dir).await);
        let mut web = task("web", SERVER, 31000, docker("BRIDGE", 31000));
        web["container"]["hostname"] = json!("web");
        web["container"]["docker"]["parameters"] =
            json!([{"key": "dns", "value": "10.87.0.1"}, {"key": "add-host", "value": "db:10.87.0.9"}]);
        assert_eq!(addresses(&node.run_until(web.clone(), State::TaskRunning).await), ["10.87.0.2"]);
        assert_eq!(download("127.0.0.1:31000/hostname").await, "web\n");
        assert!(download("10.87.0.1:31000/hosts").await.ends_with("10.87.0.9\tdb\n10.87.0.2\tweb\n"));
        assert!(download("10.87.0.2:8080/resolv.conf").await.starts_with("nameserver 10.87.0.1\n"));

        node.agent.stop_agent().await;
        // As if the agent restarted in a new mount namespace.
        run_shell(&format!("umount {}/meta/containers/*/network/namespace", node.agent.work_dir().display()));
        // The form that mesos-compose sends.
        let line = "echo $MESOS_CONTAINER_IP $(busybox wget -qO- http://10.87.0.2:8080/hostname)";
        let mut client = task("client", line, 31001, docker("USER", 31001));
        client["container"]["network_infos"] = json!([{"name": "default"}]);
        other.run_until(client, State::TaskFinished).await;
        assert_eq!(wait_for_lines(&other.agent.sandbox("client").join("stdout")).await, "10.87.0.3 web\n");

        node.start_agent(dir, |_| {}).await;
        let conflict = other.run_until(web, State::TaskFailed).await;
        assert!(conflict.message().contains("failed to reserve host port 31000"), "{}", conflict.message());
        let containers = node.agent.get_json("/containers").await;
        assert_eq!(containers[0]["status"]["network_infos"][0]["ip_addresses"][0]["ip_address"], "10.87.0.2");
        assert_eq!(addresses(&node.kill("web").await), ["10.87.0.2"]);
        assert_eq!(node.leftovers(dir), "");
    });
}

#[test]
fn checks_and_nested_containers_enter_the_network() {
    run_isolated(async |dir| {
        let node = TestNode::start(dir).await;
        let fetch = "busybox wget -Y off -qO- http://127.0.0.1:8080/hostname";
        let checks = [
            ("http", json!({"port": 8080, "path": "/hosts"})),
            ("tcp", json!({"port": 8080})),
            ("command", json!({"value": fetch})),
        ];
        let mut parent = Value::Null;
        for (kind, check) in checks {
            let mut task = task(kind, SERVER, 31000, docker("NONE", 31000));
            task["container"]["hostname"] = json!(kind);
            task["health_check"] = json!({
                "type": kind.to_uppercase(), kind: check, "delay_seconds": 0, "interval_seconds": 0.2,
            });
            let mut status = node.run_until(task, State::TaskRunning).await;
            while status.healthy != Some(true) {
                status = node.master.update(kind, State::TaskRunning).await;
            }
            let container = status.container_status.unwrap();
            assert_eq!(container.network_infos, [v1::NetworkInfo::default()]);
            parent = json!(container.container_id);
        }
        let line = format!("[ $({fetch}) = command ] && [ $(cat /etc/hostname) = command ]");
        let image =
            json!({"type": "MESOS", "mesos": {"image": {"type": "DOCKER", "docker": {"name": "busybox"}}}});
        for (name, field, container, expected) in [
            ("exec", "launch_nested_container_session", Value::Null, 200),
            ("image", "launch_container", image, 200),
            ("network", "launch_container", on_networks(json!([{"name": "bridge"}])), 400),
            ("docker", "launch_container", docker("HOST", 31000), 400),
        ] {
            let id = json!({"value": name, "parent": parent});
            let launch = json!({"container_id": id, "command": {"value": line}, "container": container});
            assert_eq!(call(&node.agent, field, launch).await.0, expected, "{name}");
            let (_, exit) = call(&node.agent, "wait_container", json!({"container_id": id})).await;
            assert_eq!(exit["wait_container"]["exit_status"] == 0, expected == 200, "{name}: {exit}");
        }
        for kind in ["http", "tcp", "command"] {
            node.kill(kind).await;
        }
        assert_eq!(node.leftovers(dir), "");
    });
}

#[test]
fn named_networks_come_from_files_and_bad_requests_name_their_cause() {
    run_isolated(async |dir| {
        let node = TestNode::start(dir).await;
        let ipam = json!({"type": "host-local", "subnet": "10.2.0.0/24", "dataDir": dir.join("networks")});
        let dns = json!({"nameservers": ["10.2.0.1"], "search": ["blue.test"]});
        let blue = json!({"cniVersion": "1.0.0", "name": "blue", "type": "ptp", "ipam": ipam, "dns": dns});
        fs::write(dir.join("blue.conf"), format!("\u{feff}{blue} \r\n")).unwrap();
        let ports = json!([{"host_port": 31000, "container_port": 8080}]);
        let request =
            json!({"name": "blue", "ip_addresses": [{"ip_address": "10.2.0.7"}], "port_mappings": ports});
        let both = task("both", SERVER, 31000, on_networks(json!([{"name": "gated"}, request])));
        assert_eq!(addresses(&node.run_until(both, State::TaskRunning).await), ["10.1.0.2", "10.2.0.7"]);
        assert_eq!(download("10.2.0.1:31000/resolv.conf").await, "nameserver 10.2.0.1\nsearch blue.test\n");
        node.kill("both").await;

        let on_host =
            task("host", "grep gated0 /proc/net/dev", 31000, on_networks(json!([{"name": "default"}])));
        assert_eq!(addresses(&node.run_until(on_host, State::TaskFinished).await), ["127.0.0.1"]);

        let assert_fails = async |name: &str, networks: Value, cause: &str| {
            let failed =
                node.run_until(task(name, "true", 31001, on_networks(networks)), State::TaskFailed).await;
            assert!(failed.message().contains(cause), "{}", failed.message());
        };
        assert_fails("unknown", json!([{"name": "red"}]), "network \"red\" is not configured").await;
        assert_fails("twice", json!([{"name": "blue"}, {"name": "blue"}]), "named twice").await;
        assert_fails("port", json!([request]), "host port 31000 is not among").await;
        run_shell("ip address add 10.87.3.1/24 dev gated0");
        assert_fails("overlap", json!([{"name": "bridge"}]), "overlaps that of interface gated0").await;
        for (name, text, cause) in [
            ("plugin", r#"{"name": "red", "type": "absent"}"#, "CNI plugin 'absent' is not in"),
            (
                "version",
                r#"{"name": "red", "type": "ptp", "cniVersion": "9.0.0"}"#,
                "incompatible CNI versions",
            ),
            ("shape", r#"{"name": "red", "type": "ptp", "args": 1}"#, "red.conf: expected plugins"),
            ("syntax", "{", "red.conf: EOF"),
        ] {
            fs::write(dir.join("red.conf"), text).unwrap();
            assert_fails(name, json!([{"name": "red"}]), cause).await;
        }
        assert_eq!(node.leftovers(dir), "");
    });
}

#[test]
fn an_executor_in_a_network_reaches_its_agent_across_a_restart() {
    run_isolated(async |dir| {
        let mut node = TestNode::start(dir).await;
        // The executor's process forwards the test's calls to the endpoint that it was given.
        let line = "busybox nc -ll -p 8080 -e busybox nc 127.0.0.1 ${MESOS_AGENT_ENDPOINT#127.0.0.1:} &
                    until [ -e exit ]; do sleep 0.05; done";
        let mut task = json!(crate::mock_executor::task("t", "e", line));
        task["executor"]["container"] = on_networks(json!([{"name": "mesos-bridge"}]));
        node.launch(task).await;
        node.agent.wait_for_containers().await;
        wait_for("the executor to listen", || std::net::TcpStream::connect("10.87.0.2:8080").ok()).await;
        let mut executor = MockExecutor::new("10.87.0.2:8080", "e");
        executor.subscribe(Default::default()).await;
        executor.next(v1::executor::event::Type::Launch).await;
        executor.report("t", State::TaskRunning).await;
        assert_eq!(addresses(&node.master.update("t", State::TaskRunning).await), ["10.87.0.2"]);

        node.agent.stop_agent().await;
        node.start_agent(dir, |config| config.timers.executor_reregistration_timeout = TEST_TIMEOUT).await;
        let relayed =
            async { while node.agent.client.get("http://10.87.0.2:8080/health").send().await.is_err() {} };
        tokio::time::timeout(TEST_TIMEOUT, relayed).await.unwrap();
        let mut executor = MockExecutor::new("10.87.0.2:8080", "e");
        executor.subscribe(Default::default()).await;
        let finished =
            v1::TaskStatus { uuid: Some(vec![9; 16].into()), ..executor.status("t", State::TaskFinished) };
        executor.update(finished).await;
        assert_eq!(addresses(&node.master.update("t", State::TaskFinished).await), ["10.87.0.2"]);
        fs::write(node.agent.sandbox("e").join("exit"), "").unwrap();
        wait_for("the executor to be removed", || (node.agent.containers() == 0).then_some(())).await;
        assert_eq!(node.leftovers(dir), "");
    });
}
