//! A Nomad cluster on loopback for comparison: three servers and one client with the `raw_exec` driver.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tepui::cluster::Process;
use tepui_testkit::{find_program, reserve_port};
use tepui_tests::harness::{eventually, eventually_within};

use super::{TASKS, WEB_SERVER};

pub(super) struct NomadCluster {
    processes: Vec<Process>,
    url: String,
    http: reqwest::Client,
}

impl NomadCluster {
    pub(super) async fn start(program: &Path, dir: &Path) -> Result<Self> {
        let ports = [(); 4].map(|()| [(); 3].map(|()| reserve_port()));
        let address = |port: u16| format!("127.0.0.1:{port}");
        let servers = |kind: usize| ports[..3].iter().map(|node| address(node[kind])).collect::<Vec<_>>();
        let mut cluster = Self {
            processes: Vec::new(),
            url: format!("http://{}/v1", address(ports[3][0])),
            http: reqwest::Client::builder().no_proxy().build()?,
        };
        for (node, [http, rpc, serf]) in ports.into_iter().enumerate() {
            let path = dir.join(format!("nomad-{node}"));
            let config = json!({
                "name": format!("node-{node}"), "data_dir": path, "bind_addr": "127.0.0.1",
                "disable_update_check": true,
                "ports": { "http": http, "rpc": rpc, "serf": serf },
                "advertise": { "http": address(http), "rpc": address(rpc), "serf": address(serf) },
                "consul": { "auto_advertise": false, "server_auto_join": false, "client_auto_join": false },
                "server": {
                    "enabled": node < 3, "bootstrap_expect": 3,
                    "server_join": { "retry_join": servers(2), "retry_interval": "1s" },
                },
                "client": {
                    "enabled": node == 3, "servers": servers(1), "network_interface": "lo",
                    "cpu_total_compute": 100_000, "memory_total_mb": 6400, "gc_max_allocs": 10_000,
                    "options": {
                        "fingerprint.allowlist": "arch,cgroup,cpu,host,memory,network,nomad,signal,storage",
                        "driver.allowlist": "raw_exec",
                    },
                },
                "plugin": { "raw_exec": { "config": { "enabled": true } } },
            });
            fs::write(path.with_extension("json"), config.to_string())?;
            cluster.processes.push(start_node(program, &path)?);
        }
        eventually("Nomad's client", || async {
            let node = cluster.get("nodes").await?.get(0)?.clone();
            (node["Status"] == "ready" && node["Drivers"]["raw_exec"]["Healthy"] == true).then_some(())
        })
        .await?;
        Ok(cluster)
    }

    /// Returns the seconds that a batch job takes.
    pub(super) async fn run_batch(&self, name: &str) -> Result<f64> {
        let began = Instant::now();
        self.submit(name, "batch", "true", json!({ "Count": TASKS })).await?;
        eventually_within(Duration::from_secs(900), "Nomad's batch job", || async {
            let summary = self.get(&format!("job/{name}/summary")).await?;
            (summary["Summary"]["all"]["Complete"] == TASKS).then_some(())
        })
        .await?;
        Ok(began.elapsed().as_secs_f64())
    }

    /// Returns the seconds until a service's health check passes, and stops the service.
    pub(super) async fn run_service(&self, name: &str) -> Result<f64> {
        let check =
            json!({ "Type": "http", "Path": "/", "Interval": 1_000_000_000, "Timeout": 1_000_000_000 });
        let group = json!({
            "Networks": [{ "DynamicPorts": [{ "Label": "http" }] }],
            "Services": [{ "Name": name, "Provider": "nomad", "PortLabel": "http", "Checks": [check] }],
        });
        let allocation = || async { self.get(&format!("job/{name}/allocations")).await?.get(0).cloned() };
        let began = Instant::now();
        self.submit(name, "service", &format!("{WEB_SERVER} $NOMAD_PORT_http"), group).await?;
        let healthy = eventually("Nomad's health check", || async {
            let path = format!("client/allocation/{}/checks", allocation().await?["ID"].as_str()?);
            let checks = self.get(&path).await?;
            checks.as_object()?.values().any(|check| check["Status"] == "success").then(|| began.elapsed())
        })
        .await;
        self.http.delete(format!("{}/job/{name}", self.url)).send().await?.error_for_status()?;
        eventually("the service's end", || async {
            allocation().await.filter(|it| it["ClientStatus"] == "complete")
        })
        .await?;
        Ok(healthy?.as_secs_f64())
    }

    async fn submit(&self, name: &str, kind: &str, command: &str, mut group: Value) -> Result<()> {
        group["Name"] = json!("all");
        group["EphemeralDisk"] = json!({ "SizeMB": 10 });
        group["Tasks"] = json!([{
            "Name": "main", "Driver": "raw_exec", "Config": { "command": "/bin/sh", "args": ["-c", command] },
            "Resources": { "CPU": 10, "MemoryMB": 32 },
            // Log collection would cost Nomad another process for each task.
            "LogConfig": { "Disabled": true, "MaxFiles": 1, "MaxFileSizeMB": 1 },
        }]);
        let job = json!({ "Job": { "ID": name, "Type": kind, "TaskGroups": [group] } });
        self.http.put(format!("{}/jobs", self.url)).json(&job).send().await?.error_for_status()?;
        Ok(())
    }

    async fn get(&self, path: &str) -> Option<Value> {
        self.http.get(format!("{}/{path}", self.url)).send().await.ok()?.json().await.ok()
    }
}

/// Starts the node whose data directory is `path`.
///
/// As root, Nomad keeps two mounts for each task, even after its own exit. Each of Tepui's tasks would have to copy
/// them, so the node gets a mount namespace of its own.
fn start_node(program: &Path, path: &Path) -> Result<Process> {
    let arguments = ["agent".to_owned(), format!("-config={}.json", path.display())];
    let log = File::create(path.with_extension("log"))?;
    if !nix::unistd::geteuid().is_root() {
        return Process::start(program, &arguments, &[], log);
    }

    let unshare = find_program("unshare").context("as root, Nomad needs `unshare` of util-linux")?;
    let prefix = ["--mount".to_owned(), program.display().to_string()];
    Process::start(&unshare, &[prefix, arguments].concat(), &[], log)
}

impl Drop for NomadCluster {
    fn drop(&mut self) {
        self.processes.iter_mut().for_each(Process::kill);
    }
}
