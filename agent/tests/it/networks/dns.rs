//! Tests of the DNS names in tasks and containers. The host has its own `/etc`, whose only server is a mock.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::rdata::A;
use hickory_proto::rr::{RData, Record, RecordType};
use serde_json::{Value, json};
use tepui_proto::dns::zone::{ZoneInstance, ZoneService, ZoneUpdate};
use tepui_proto::v1::TaskState as State;
use tokio::net::UdpSocket;
use tokio::task::JoinSet;

use super::host::{TestNode, configure, docker, run_isolated, run_shell, task};
use crate::containers::nested::call;
use crate::fixture::wait_for;

const HOST_RESOLV_CONF: &str = "nameserver 127.0.0.53\nsearch corp.test\n";

/// Replaces `/etc` by a copy, and starts a server that knows only `wiki.corp.test`.
async fn set_up_host(dir: &Path) -> JoinSet<()> {
    fs::set_permissions(dir, Permissions::from_mode(0o755)).unwrap();
    let dir = dir.display();
    run_shell(&format!(
        "mkdir {dir}/etc {dir}/etc-work {dir}/late
         mount -t overlay none -o lowerdir=/etc,upperdir={dir}/etc,workdir={dir}/etc-work /etc
         echo 'hosts: files dns' > /etc/nsswitch.new; mv /etc/nsswitch.new /etc/nsswitch.conf"
    ));
    replace_resolv_conf();

    let socket = UdpSocket::bind("127.0.0.53:53").await.unwrap();
    let mut upstream = JoinSet::new();
    upstream.spawn(async move {
        let mut buffer = [0; 512];
        while let Ok((length, client)) = socket.recv_from(&mut buffer).await {
            let mut response = Message::from_vec(&buffer[..length]).unwrap().into_response();
            response.metadata.recursion_available = true;
            let question = response.queries[0].clone();
            if question.name.to_ascii() != "wiki.corp.test." {
                response.metadata.response_code = ResponseCode::NXDomain;
            } else if question.query_type == RecordType::A {
                response.answers.push(Record::from_rdata(question.name, 60, RData::A(A::new(192, 0, 2, 1))));
            }
            socket.send_to(&response.to_vec().unwrap(), client).await.unwrap();
        }
    });
    upstream
}

/// Renames a new file over the old one, as DHCP clients do.
fn replace_resolv_conf() {
    fs::write("/etc/resolv.new", HOST_RESOLV_CONF).unwrap();
    fs::rename("/etc/resolv.new", "/etc/resolv.conf").unwrap();
}

/// Returns a zone with the service `db` of the role `*`.
fn create_zone(address: &str) -> ZoneUpdate {
    let instance = ZoneInstance::new(Some(0), address.to_owned(), Some(Vec::new()));
    let service = ZoneService::new("db.any.tepui".to_owned(), Vec::new(), vec![instance]);
    ZoneUpdate::complete(address.to_owned(), vec![service])
}

/// Returns a command that keeps writing what `line` prints to the file `seen` of its sandbox.
fn repeat(line: &str) -> String {
    format!(
        "cd $MESOS_SANDBOX; while :; do echo $({line}) > next; busybox mv next seen; busybox sleep 0.05; done"
    )
}

async fn wait_until_seen(node: &TestNode, task: &str, expected: &str) {
    let path = node.agent.sandbox(task).join("seen");
    let is_seen = || (fs::read_to_string(&path).ok()?.trim() == expected).then_some(());

    // The first result may be of lookups that began before this call.
    for _ in 0..2 {
        let _not_written_yet = fs::remove_file(&path);
        wait_for(&format!("task {task} to see '{expected}'"), is_seen).await;
    }
}

#[test]
fn names_resolve_in_tasks_and_containers_across_changes_of_the_host_and_a_restart_without_masters() {
    run_isolated(async |dir| {
        let _upstream = set_up_host(dir).await;
        let mut node = TestNode::start(dir).await;
        // An agent asks a master that has no zone again only when it registers again.
        node.master.set_zone(create_zone("10.9.0.1"));
        node.agent.stop_agent().await;
        node.start_agent(dir, |_| {}).await;

        let late = dir.join("late");
        let line = format!(
            "for name in db 0.db wiki; do getent hosts $name; done | cut -d' ' -f1; ls {}",
            late.display()
        );
        let mut plain = task("plain", &repeat(&line), 31000, Value::Null);
        plain["command"]["user"] = json!("nobody");
        plain["health_check"] = json!({
            "type": "COMMAND", "command": {"value": "getent hosts db"}, "delay_seconds": 0, "interval_seconds": 0.2,
            "grace_period_seconds": 600,
        });
        let mut status = node.run_until(plain, State::TaskRunning).await;
        while status.healthy != Some(true) {
            status = node.master.update("plain", State::TaskRunning).await;
        }
        wait_until_seen(&node, "plain", "10.9.0.1 10.9.0.1 192.0.2.1").await;

        let id = json!({"value": "exec", "parent": status.container_status.unwrap().container_id});
        let launch = json!({"container_id": id, "command": {"value": "getent hosts db.$TEPUI_DNS_DOMAIN"}});
        assert_eq!(call(&node.agent, "launch_nested_container_session", launch).await.0, 200);
        let (_, exit) = call(&node.agent, "wait_container", json!({"container_id": id})).await;
        assert_eq!(exit["wait_container"]["exit_status"], 0, "{exit}");

        let lookup = "for name in db wiki; do busybox nslookup -type=a $name; done | busybox awk '/^Address: /{print $2}'";
        let containers = [("host", docker("HOST", 31001), 31001), ("bridge", docker("BRIDGE", 31002), 31002)];
        for (name, container, port) in containers {
            node.run_until(task(name, &repeat(lookup), port, container), State::TaskRunning).await;
            wait_until_seen(&node, name, "10.9.0.1 192.0.2.1").await;
        }
        let volume =
            json!({"type": "MESOS", "volumes": [{"host_path": dir, "container_path": "dir", "mode": "RO"}]});
        let mounting = task("volume", &repeat("getent hosts db | cut -d' ' -f1"), 31003, volume);
        node.run_until(mounting, State::TaskRunning).await;

        let mut declining =
            task("declining", "grep -x 'search corp.test' /etc/resolv.conf", 31004, Value::Null);
        declining["command"]["environment"] = json!({"variables": [{"name": "TEPUI_DNS", "value": "off"}]});
        node.run_until(declining, State::TaskFinished).await;
        assert_eq!(fs::read_to_string("/etc/resolv.conf").unwrap(), HOST_RESOLV_CONF);

        // The host's mounts are private, so the kernel propagates none.
        replace_resolv_conf();
        run_shell(&format!("mount -t tmpfs none {0}; touch {0}/mounted", late.display()));
        node.master.set_zone(create_zone("10.9.0.2"));
        wait_until_seen(&node, "plain", "10.9.0.2 10.9.0.2 192.0.2.1 mounted").await;
        wait_until_seen(&node, "volume", "10.9.0.2").await;

        node.agent.stop_agent().await;
        run_shell(&format!("umount {}", late.display()));
        wait_until_seen(&node, "plain", "10.9.0.2 10.9.0.2 192.0.2.1").await;
        for name in ["host", "bridge"] {
            wait_until_seen(&node, name, "10.9.0.2 192.0.2.1").await;
        }

        let without_masters = |config: &mut tepui_agent::Config| {
            configure(config, dir);
            config.masters = vec!["127.0.0.1:1".to_owned()];
        };
        Box::pin(node.agent.start_agent(without_masters)).await;
        wait_until_seen(&node, "plain", "10.9.0.2 10.9.0.2 192.0.2.1").await;
        for name in ["host", "bridge"] {
            wait_until_seen(&node, name, "10.9.0.2 192.0.2.1").await;
        }

        node.agent.stop_agent().await;
        node.start_agent(dir, |_| {}).await;
        node.master.set_zone(create_zone("10.9.0.3"));
        for name in ["host", "bridge"] {
            wait_until_seen(&node, name, "10.9.0.3 192.0.2.1").await;
        }
        node.kill("bridge").await;
        assert_eq!(node.leftovers(dir), "");
    });
}
