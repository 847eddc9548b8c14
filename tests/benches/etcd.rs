//! An etcd cluster of three members on loopback, for comparison. Its directory marks its processes for a meter.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use tepui::cluster::{CLUSTER_VARIABLE, Process};
use tepui_testkit::reserve_port;
use tepui_tests::harness::{WAIT_TIMEOUT, eventually};

#[derive(Clone, Copy)]
pub(super) enum EtcdTimers {
    Default,
    /// Pre-vote, and timers like Tepui's defaults.
    Fast,
}

pub(super) struct EtcdCluster {
    program: PathBuf,
    dir: PathBuf,
    timers: EtcdTimers,
    /// The client and peer URLs of each member.
    urls: [[String; 2]; 3],
    processes: Vec<Process>,
    http: reqwest::Client,
}

impl EtcdCluster {
    pub(super) fn start(program: PathBuf, dir: &Path, timers: EtcdTimers) -> Result<Self> {
        let urls = [(); 3].map(|()| [(); 2].map(|()| format!("http://127.0.0.1:{}", reserve_port())));
        // A follower forwards a write to the dead leader and waits for seconds, so the client must give up early.
        let http = reqwest::Client::builder().no_proxy().timeout(Duration::from_millis(20)).build()?;
        let mut cluster = Self { program, dir: dir.to_owned(), timers, urls, processes: Vec::new(), http };
        for member in 0..3 {
            cluster.processes.push(cluster.start_member(member)?);
        }
        Ok(cluster)
    }

    /// Kills and restarts the leader. Returns the milliseconds from the kill to the first acknowledged write.
    pub(super) async fn kill_leader(&mut self) -> Result<f64> {
        let leader = eventually("three etcd members that accept writes", || async {
            let mut leader = None;
            for member in 0..3 {
                self.write(member).await?;
                let status = self.post(member, "maintenance/status", json!({})).await?;
                leader = leader.or((status["leader"] == status["header"]["member_id"]).then_some(member));
            }
            leader
        })
        .await?;
        let killed_at = Instant::now();
        self.processes[leader].kill();
        for member in (0..3).filter(|member| *member != leader).cycle() {
            if self.write(member).await.is_some() {
                break;
            }
            ensure!(killed_at.elapsed() < WAIT_TIMEOUT, "etcd elected no leader");
        }
        let elapsed = killed_at.elapsed();
        self.processes[leader] = self.start_member(leader)?;
        // Its startup must not compete with the next measurement.
        eventually("the restarted etcd member", || self.write(leader)).await?;
        Ok(elapsed.as_secs_f64() * 1_000.0)
    }

    /// Stores `text` as a key and its value, through the first member.
    pub(super) async fn put(&self, text: &str) -> Result<()> {
        let encoded = STANDARD.encode(text);
        let request = self.http.post(format!("{}/v3/kv/put", self.urls[0][0])).timeout(WAIT_TIMEOUT);
        let response = request.json(&json!({ "key": encoded, "value": encoded })).send().await?;
        let _body = response.error_for_status()?.bytes().await?;
        Ok(())
    }

    fn start_member(&self, member: usize) -> Result<Process> {
        let ([client, peer], path) = (&self.urls[member], self.dir.join(format!("etcd-{member}")));
        let members = [0, 1, 2].map(|other| format!("{other}={}", self.urls[other][1])).join(",");
        let timers = match self.timers {
            EtcdTimers::Default => "",
            EtcdTimers::Fast => "--pre-vote --heartbeat-interval=30 --election-timeout=150",
        };
        let flags = format!(
            "{timers} --name={member} --initial-cluster={members} \
             --listen-peer-urls={peer} --initial-advertise-peer-urls={peer} \
             --listen-client-urls={client} --advertise-client-urls={client}"
        );
        let mut arguments: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
        arguments.push(format!("--data-dir={}", path.display()));
        let environment = [(CLUSTER_VARIABLE, self.dir.display().to_string())];
        Process::start(&self.program, &arguments, &environment, File::create(path.with_extension("log"))?)
    }

    async fn write(&self, member: usize) -> Option<Value> {
        self.post(member, "kv/put", json!({ "key": "YQ==", "value": "Yg==" })).await
    }

    async fn post(&self, member: usize, path: &str, body: Value) -> Option<Value> {
        let request = self.http.post(format!("{}/v3/{path}", self.urls[member][0])).json(&body);
        request.send().await.ok()?.error_for_status().ok()?.json().await.ok()
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        self.processes.iter_mut().for_each(Process::kill);
    }
}
