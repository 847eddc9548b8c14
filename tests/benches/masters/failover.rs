//! Failover benchmarks (P4 and P6): time from the loss of the leader to the first write that its successor
//! acknowledges.
//!
//! The write is a compare-and-set that returns OK. A 202 response would not prove that anything was committed.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use tepui::cluster::{LocalCluster, Options};
use tepui_proto::media_type::MediaType;
use tepui_proto::tepui::operator;
use tepui_proto::v1;
use tepui_proto::wire;
use tepui_sdk::operator::Client;
use tepui_testkit::{Wait, find_program};
use tepui_tests::harness::{MachineLock, WAIT_TIMEOUT, eventually, task};
use tepui_tls::Tls;
use tepui_tls::http::{ProxyPolicy, TimeoutPolicy, TlsPolicy, client_builder};

use crate::etcd::{EtcdCluster, EtcdTimers};
use crate::{Figure, Settings};

const DRIVER_NAME: &str = "bench";

/// A cluster with one driver, whose register the benchmark writes.
struct Bench {
    cluster: LocalCluster,
    operator: Client,
    http: reqwest::Client,
    token: String,
    generation: u64,
    version: u64,
    dir: tempfile::TempDir,
}

impl Bench {
    async fn start(settings: &Settings) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
        let mut options = Options::new(&settings.executable, dir.path().join("cluster"));
        options.agents = 1;
        options.master_args = settings.master_args();
        options.log = "warn".to_owned();
        let mut cluster = LocalCluster::prepare(options)?;
        Box::pin(cluster.start_all(WAIT_TIMEOUT)).await?;
        cluster.wait_for_leader(WAIT_TIMEOUT).await?;
        let operator = cluster.operator()?;
        let file = dir.path().join("env");
        let command = format!("env > {0}.part && mv {0}.part {0}; exec sleep 100000", file.display());
        operator
            .submit_driver(operator::DriverSpec {
                name: Some(DRIVER_NAME.to_owned()),
                command: Some(v1::CommandInfo { value: Some(command), ..v1::CommandInfo::default() }),
                resources: task("bench", "").resources,
                // The lease is never renewed: the driver only has to exist.
                lease_ms: Some(86_400_000),
                ..operator::DriverSpec::default()
            })
            .await?;
        let variables = eventually("driver", || async { std::fs::read_to_string(&file).ok() }).await?;
        let value = |name: &str| {
            let line = variables.lines().find_map(|line| line.strip_prefix(&format!("{name}=")));
            line.map(str::to_owned).with_context(|| format!("the driver's environment lacks {name}"))
        };
        let timeouts = TimeoutPolicy::ConnectAndTotal {
            connect: Duration::from_millis(200),
            total: Duration::from_secs(1),
        };
        let http = client_builder(ProxyPolicy::Direct, TlsPolicy::masters(&Tls::default()), timeouts)
            .redirect(reqwest::redirect::Policy::none())
            .build()?;
        Ok(Bench {
            token: value("TEPUI_DRIVER_TOKEN")?,
            generation: value("TEPUI_DRIVER_GENERATION")?.parse()?,
            version: 0,
            cluster,
            operator,
            http,
            dir,
        })
    }

    async fn write_at(&self, master: &str) -> bool {
        let call = operator::Call {
            r#type: Some(operator::call::Type::StateCas as i32),
            state_cas: Some(operator::call::StateCas {
                scope: Some(DRIVER_NAME.to_owned()),
                key: Some("position".to_owned()),
                expected_version: Some(self.version),
                generation: Some(self.generation),
                value: Some(Bytes::from(vec![b'x'; 200])),
            }),
            ..operator::Call::default()
        };
        let response = self
            .http
            .post(format!("{}/tepui/v1/operator", self.cluster.url(master)))
            .header("content-type", MediaType::Protobuf.as_str())
            .header("accept", MediaType::Protobuf.as_str())
            .header("tepui-driver-token", &self.token)
            .body(wire::encode(MediaType::Protobuf, &call))
            .send()
            .await;
        let Ok(response) = response else { return false };
        if response.status() != 200 {
            return false;
        }
        let Ok(body) = response.bytes().await else { return false };
        let Ok(response) = wire::decode::<operator::Response>(MediaType::Protobuf, &body) else {
            return false;
        };
        response.state_cas.is_some_and(|cas| cas.result() == operator::response::state_cas::Result::Ok)
    }

    /// Retries a write until one of `masters` returns OK. The write is idempotent, so retrying is safe.
    async fn write(&mut self, masters: &[String]) -> anyhow::Result<()> {
        let wait = Wait::up_to(WAIT_TIMEOUT).every(Duration::from_millis(2));
        for master in masters.iter().cycle() {
            if self.write_at(master).await {
                self.version += 1;
                return Ok(());
            }
            wait.retry(|| format!("no write succeeded\n{}", self.cluster.log_tails())).await?;
        }
        Ok(())
    }

    /// Waits until every master has caught up, so that each round starts from a healthy cluster. Returns the leader's
    /// index.
    async fn wait_until_healthy(&mut self) -> anyhow::Result<usize> {
        let masters = self.cluster.masters();
        self.write(&masters).await?;
        eventually("three caught-up masters", || async {
            let leader = self.cluster.leader().await?;
            let status = self.operator.get_raft(&masters[leader]).await.ok()?;
            let last = status.last_log_index?;
            let is_caught_up =
                |member: &operator::RaftMember| member.matched_index.is_some_and(|at| at + 50 >= last);
            (status.members.iter().filter(|member| is_caught_up(member)).count() == masters.len())
                .then_some(leader)
        })
        .await
    }

    fn others(&self, leader: usize) -> Vec<String> {
        let mut masters = self.cluster.masters();
        masters.remove(leader);
        masters
    }
}

/// P4: failover after the leader is killed, in turns with etcd if `.ci/peers etcd` has installed it.
pub(crate) async fn kill(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let mut bench = Bench::start(settings).await?;
    let program = (!settings.short).then(|| find_program("etcd")).flatten();
    let mut etcd =
        program.map(|program| EtcdCluster::start(program, bench.dir.path(), EtcdTimers::Fast)).transpose()?;
    let (mut samples, mut etcd_samples) = (Vec::new(), Vec::new());
    for _round in 0..if settings.short { 3 } else { 100 } {
        if let Some(etcd) = &mut etcd {
            bench.wait_until_healthy().await?;
            etcd_samples.push(etcd.kill_leader().await?);
        }
        let leader = bench.wait_until_healthy().await?;
        let others = bench.others(leader);
        let at = bench.cluster.kill_master(leader);
        bench.write(&others).await?;
        samples.push(at.elapsed().as_secs_f64() * 1_000.0);
        bench.cluster.start_master(leader)?;
    }
    let what = format!(
        "leader kill -9 to first acknowledged write at the new leader, three masters, profile {}; {}",
        settings.profile_name(),
        distribution(&samples)
    );
    let mut figures = vec![Figure::of("P4", &what, "ms", "p50 <= 100, p99 <= 1000", samples)];
    figures.extend(
        etcd.map(|_| {
            Figure::of("P4", "the same for etcd with timers of 30 and 150 ms", "ms", "", etcd_samples)
        }),
    );
    Ok(figures)
}

/// P6: leadership transfer after the leader receives SIGTERM.
pub(crate) async fn leadership_transfer(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let mut bench = Bench::start(settings).await?;
    let mut samples = Vec::new();
    for _round in 0..if settings.short { 3 } else { 50 } {
        let leader = bench.wait_until_healthy().await?;
        let pid = bench.cluster.master_pid(leader).context("the leader is not running")?;
        let masters = bench.cluster.masters();
        // Writes run back to back. The gap is the longest time between two acknowledged writes.
        let stop = Duration::from_millis(30);
        let start = Instant::now();
        let (mut signaled, mut last, mut gap) = (false, Instant::now(), Duration::ZERO);
        let mut at = leader;
        while start.elapsed() < Duration::from_millis(1_500) {
            if !signaled && start.elapsed() > stop {
                nix::sys::signal::kill(nix::unistd::Pid::from_raw(pid), nix::sys::signal::Signal::SIGTERM)?;
                signaled = true;
            }
            if bench.write_at(&masters[at]).await {
                bench.version += 1;
                if signaled {
                    gap = gap.max(last.elapsed());
                }
                last = Instant::now();
            } else {
                at = (at + 1) % masters.len();
            }
        }
        samples.push(gap.as_secs_f64() * 1_000.0);
        bench.cluster.stop_master(leader, WAIT_TIMEOUT).await?;
        bench.cluster.start_master(leader)?;
    }
    let what = format!(
        "planned leadership transfer (SIGTERM): longest time without an acknowledged write, three masters, profile {}; {}",
        settings.profile_name(),
        distribution(&samples)
    );
    Ok(vec![Figure::of("P6", &what, "ms", "<= 50", samples)])
}

/// Formats a histogram of the samples as text.
fn distribution(samples: &[f64]) -> String {
    const EDGES: [f64; 9] = [10.0, 20.0, 50.0, 100.0, 200.0, 350.0, 500.0, 1_000.0, f64::INFINITY];
    let mut below = 0;
    let steps = EDGES.iter().map(|edge| {
        let until = samples.iter().filter(|sample| **sample <= *edge).count();
        let count = until - std::mem::replace(&mut below, until);
        (edge, count)
    });
    let texts = steps.filter(|(_, count)| *count > 0).map(|(edge, count)| match edge.is_finite() {
        true => format!("{count} up to {edge} ms"),
        false => format!("{count} above a second"),
    });
    texts.collect::<Vec<_>>().join(", ")
}
