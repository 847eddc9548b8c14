//! Snapshot benchmark: the impact of large Raft snapshots on writers.
//!
//! Measures the longest time between two acknowledged writes when idle, while the leader takes a snapshot, and while a
//! new master receives and installs one. The masters are real processes with the default timers. The first is
//! bootstrapped with 50,000 agents and 500,000 tasks; two more join it, and then a fourth.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::Context;
use tepui::cluster::LocalCluster;
use tepui_proto::tepui::operator::response::GetRaft;
use tepui_sdk::operator::Client;
use tepui_testkit::Wait;
use tepui_tests::harness::MachineLock;

use super::synthetic_registry::{ClusterSize, SyntheticCluster, bootstrap_master};
use crate::{Figure, Settings};

/// Generous, because four masters with this state share two cores.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1_200);
const IDLE_PERIOD: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Adds a master and returns the first master's Raft status once all members are voters.
async fn join(cluster: &mut LocalCluster, operator: &Client) -> anyhow::Result<GetRaft> {
    let index = cluster.add_master()?;
    cluster.start_master(index)?;
    let wait = Wait::up_to(JOIN_TIMEOUT).every(POLL_INTERVAL);
    loop {
        let status = operator.get_raft(&cluster.masters()[0]).await?;
        if status.members.iter().filter(|member| member.voter()).count() > index && !status.changing() {
            return Ok(status);
        }
        wait.retry(|| format!("a master failed to join\n{}", cluster.log_tails())).await?;
    }
}

/// Runs `work` while a client updates a weight back to back. A rejected update aborts the measurement.
async fn measure_write_gaps<T>(
    master: &str,
    what: &str,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(Figure, T)> {
    let (http, start) = (reqwest::Client::builder().no_proxy().build()?, Instant::now());
    let acknowledged = RefCell::new(vec![start]);
    let write = async {
        for weight in (1..=5).cycle() {
            let body = format!(r#"[{{"role":"role-1","weight":{weight}}}]"#);
            http.put(format!("http://{master}/weights")).body(body).send().await?.error_for_status()?;
            acknowledged.borrow_mut().push(Instant::now());
        }
        anyhow::Ok(())
    };
    let done = tokio::select! {
        done = work => done?,
        ended = write => anyhow::bail!("a write was rejected while {what}: {ended:?}"),
    };
    let mut acknowledged = acknowledged.into_inner();
    acknowledged.push(Instant::now());
    let gaps = acknowledged.windows(2).map(|pair| (pair[1] - pair[0]).as_secs_f64() * 1e3).collect();
    let what = format!("between acknowledged changes while {what} ({:.1} s)", start.elapsed().as_secs_f64());
    let figure = Figure::of("snapshots", &what, "ms", "longest within an election timeout", gaps);
    Ok((Figure { value: figure.max, ..figure }, done))
}

pub(crate) async fn pauses(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let size = if settings.short { ClusterSize::short() } else { ClusterSize::full() };
    let registry = tokio::task::spawn_blocking(move || {
        let mut cluster = SyntheticCluster::new(size);
        cluster.build();
        cluster.into_registry()
    });
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let mut cluster = bootstrap_master(settings, dir.path(), registry.await?).await?;
    let operator = Client::new(cluster.masters())?;
    let leader = cluster.masters().first().cloned().context("the cluster has no master")?;
    join(&mut cluster, &operator).await?;
    let before = join(&mut cluster, &operator).await?;
    // Let the new masters finish preparing for leadership.
    tokio::time::sleep(IDLE_PERIOD).await;
    let idle = async {
        tokio::time::sleep(IDLE_PERIOD).await;
        Ok(())
    };
    let (idle, ()) = measure_write_gaps(&leader, "nothing else happens", idle).await?;
    let take = async { Ok(operator.raft_snapshot(&leader).await?) };
    let (taken, snapshot) = measure_write_gaps(&leader, "the leader takes a snapshot", take).await?;
    let fourth = join(&mut cluster, &operator);
    let (sent, after) =
        measure_write_gaps(&leader, "a new master is sent one and installs it", fourth).await?;
    let figure = |what: &str, unit, target, value| Figure::of("snapshots", what, unit, target, vec![value]);
    Ok(vec![
        figure(&format!("size of a snapshot, {}", size.name()), "MB", "", snapshot.bytes() as f64 / 1e6),
        idle,
        taken,
        sent,
        figure("elections meanwhile", "", "0", (after.term() - before.term()) as f64),
    ])
}
