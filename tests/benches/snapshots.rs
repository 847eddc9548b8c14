//! What snapshots of a large state cost those who write: the longest time between two acknowledged changes while nothing else happens,
//! while the leader takes a snapshot, and while a new master is sent one and installs it. Real masters with the timers that users have: the
//! first begins with the Registry of 50,000 agents and 500,000 tasks, two join it, and then a fourth.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::Context;
use tepui::cluster::LocalCluster;
use tepui_proto::tepui::operator::response::GetRaft;
use tepui_sdk::operator::Client;

use super::registry_cluster::{Cluster, Size, found};
use super::{Figure, Settings};
use crate::harness::MachineLock;

/// Four masters hold the state on two cores.
const PATIENCE: Duration = Duration::from_secs(1_200);
const CALM: Duration = Duration::from_secs(5);
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// Starts one more master, and returns what the first one says once all of them vote.
async fn join(cluster: &mut LocalCluster, operator: &Client) -> anyhow::Result<GetRaft> {
    let index = cluster.add_master()?;
    cluster.start_master(index)?;
    let began = Instant::now();
    loop {
        let status = operator.get_raft(&cluster.masters()[0]).await?;
        if status.members.iter().filter(|member| member.voter()).count() > index && !status.changing() {
            return Ok(status);
        }
        anyhow::ensure!(began.elapsed() < PATIENCE, "a master does not join\n{}", cluster.tails());
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Does something beside a client that changes a weight again as soon as it was answered. A change that is refused ends the measurement.
async fn beside_writes<T>(
    master: &str,
    what: &str,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<(Figure, T)> {
    let (http, began) = (reqwest::Client::builder().no_proxy().build()?, Instant::now());
    let answered = RefCell::new(vec![began]);
    let write = async {
        for weight in (1..=5).cycle() {
            let body = format!(r#"[{{"role":"role-1","weight":{weight}}}]"#);
            http.put(format!("http://{master}/weights")).body(body).send().await?.error_for_status()?;
            answered.borrow_mut().push(Instant::now());
        }
        anyhow::Ok(())
    };
    let done = tokio::select! {
        done = work => done?,
        ended = write => anyhow::bail!("a change was refused while {what}: {ended:?}"),
    };
    let mut answered = answered.into_inner();
    answered.push(Instant::now());
    let gaps = answered.windows(2).map(|two| (two[1] - two[0]).as_secs_f64() * 1e3).collect();
    let what = format!("between acknowledged changes while {what} ({:.1} s)", began.elapsed().as_secs_f64());
    let figure = Figure::of("snapshots", &what, "ms", "longest within an election timeout", gaps);
    Ok((Figure { value: figure.max, ..figure }, done))
}

pub(super) async fn pauses(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let size = if settings.short { Size::short() } else { Size::full() };
    let registry = tokio::task::spawn_blocking(move || {
        let mut cluster = Cluster::new(size);
        cluster.build();
        cluster.into_registry()
    });
    let folder = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let mut cluster = found(settings, folder.path(), registry.await?).await?;
    let operator = Client::new(cluster.masters())?;
    let leader = cluster.masters().first().cloned().context("there is a master")?;
    join(&mut cluster, &operator).await?;
    let before = join(&mut cluster, &operator).await?;
    // Those who have just come make themselves ready to lead.
    tokio::time::sleep(CALM).await;
    let calm = async {
        tokio::time::sleep(CALM).await;
        Ok(())
    };
    let (calm, ()) = beside_writes(&leader, "nothing else happens", calm).await?;
    let take = async { Ok(operator.raft_snapshot(&leader).await?) };
    let (taken, snapshot) = beside_writes(&leader, "the leader takes a snapshot", take).await?;
    let fourth = join(&mut cluster, &operator);
    let (sent, after) = beside_writes(&leader, "a new master is sent one and installs it", fourth).await?;
    let one = |what: &str, unit, target, value| Figure::of("snapshots", what, unit, target, vec![value]);
    Ok(vec![
        one(&format!("size of a snapshot, {}", size.name()), "MB", "", snapshot.bytes() as f64 / 1e6),
        calm,
        taken,
        sent,
        one("elections meanwhile", "", "0", (after.term() - before.term()) as f64),
    ])
}
