//! Real clusters for tests: slow election timers, and everything cleaned up at the end. Any number of them can run at once.

mod framework;
mod lock;
mod stream;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use tepui::cluster::{LocalCluster, Options};

pub use framework::{TestFramework, task};
pub use lock::MachineLock;
pub use stream::{SteadyStream, Struck, Victim, doors, megabytes, stream_processes, was_logged};
pub use tepui_testkit::pss;

/// How long anything may take on the slowest machine. No test judges speed by it.
pub const PATIENCE: Duration = Duration::from_secs(120);

/// A cluster with its folder and the lock.
#[derive(Debug)]
pub struct TestCluster {
    pub cluster: LocalCluster,
    _folder: tempfile::TempDir,
    _lock: MachineLock,
}

/// Timers for tests in which timing is not the subject: two cores in a debug build would elect spuriously with the real ones.
pub fn slow_timers() -> Vec<String> {
    ["--raft-heartbeat", "100ms", "--raft-election-min", "600ms", "--raft-election-max", "1200ms"]
        .map(str::to_owned)
        .to_vec()
}

/// Options of a test cluster with slow timers, run by `executable`.
pub fn options(executable: &str, masters: usize, agents: usize) -> Options {
    let mut options = Options::new(PathBuf::from(executable), PathBuf::new());
    options.masters = masters;
    options.agents = agents;
    options.master_args = slow_timers();
    options.log = "info".to_owned();
    options
}

/// Starts a cluster and waits until all its masters know the leader and all its agents are registered.
///
/// # Errors
/// When it does not come up; the message holds the servers' last lines.
pub async fn start(options: Options) -> anyhow::Result<TestCluster> {
    let lock = MachineLock::shared()?;
    let folder = tempfile::Builder::new().prefix("tepui-test-").tempdir()?;
    let agents = options.agents;
    let cluster = LocalCluster::start(Options { dir: folder.path().join("cluster"), ..options })?;
    let started = TestCluster { cluster, _folder: folder, _lock: lock };
    started.cluster.wait_for_leader(PATIENCE).await?;
    started.wait_for_agents(agents).await?;
    wait_for_followers(&started.cluster).await?;
    Ok(started)
}

/// Waits until every master names the same leader. A majority elects one, and the other masters may not even listen by then.
///
/// # Errors
/// When they do not after [`PATIENCE`].
pub async fn wait_for_followers(cluster: &LocalCluster) -> anyhow::Result<()> {
    let http = reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
    let http = http.timeout(PATIENCE).build()?;
    let agreed = eventually("leader that all masters name", || async {
        let mut leaders = Vec::new();
        for master in cluster.masters() {
            let response = http.get(format!("http://{master}/redirect")).send().await.ok()?;
            leaders.push(response.headers().get("location")?.clone());
        }
        leaders.windows(2).all(|pair| pair[0] == pair[1]).then_some(())
    });
    agreed.await.with_context(|| cluster.tails())
}

/// Lays out a cluster and starts nothing of it.
///
/// # Errors
/// When folders or ports cannot be had.
pub fn prepare(options: Options) -> anyhow::Result<TestCluster> {
    let lock = MachineLock::shared()?;
    let folder = tempfile::Builder::new().prefix("tepui-test-").tempdir()?;
    let cluster = LocalCluster::prepare(Options { dir: folder.path().join("cluster"), ..options })?;
    Ok(TestCluster { cluster, _folder: folder, _lock: lock })
}

impl TestCluster {
    /// An operator's client of this cluster.
    ///
    /// # Errors
    /// When no HTTP client can be made.
    pub fn operator(&self) -> anyhow::Result<tepui_sdk::operator::Client> {
        Ok(tepui_sdk::operator::Client::new(self.cluster.masters())?)
    }

    /// Waits until this many agents are active at the leading master.
    ///
    /// # Errors
    /// When they are not in time.
    pub async fn wait_for_agents(&self, count: usize) -> anyhow::Result<()> {
        let operator = self.operator()?;
        let deadline = Instant::now() + PATIENCE;
        loop {
            let active = match operator.get_agents().await {
                Ok(answer) => answer.agents.iter().filter(|agent| agent.active == Some(true)).count(),
                Err(_no_leader) => 0,
            };
            if active == count {
                return Ok(());
            }
            anyhow::ensure!(
                Instant::now() < deadline,
                "{active} of {count} agents after {PATIENCE:?}\n{}",
                self.cluster.tails()
            );
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

/// Waits until `condition` gives something.
///
/// # Errors
/// When it has not after [`PATIENCE`].
pub async fn eventually<T, F>(what: &str, condition: impl FnMut() -> F) -> anyhow::Result<T>
where
    F: Future<Output = Option<T>>,
{
    within(PATIENCE, what, condition).await
}

/// The same with another patience.
///
/// # Errors
/// When it has not after that.
pub async fn within<T, F>(
    patience: Duration,
    what: &str,
    mut condition: impl FnMut() -> F,
) -> anyhow::Result<T>
where
    F: Future<Output = Option<T>>,
{
    let deadline = Instant::now() + patience;
    loop {
        if let Some(found) = condition().await {
            return Ok(found);
        }
        anyhow::ensure!(Instant::now() < deadline, "no {what} after {patience:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Waits until a file holds this text; returns all of it.
///
/// # Errors
/// When it does not after [`PATIENCE`].
pub async fn written(path: &Path, text: &str) -> anyhow::Result<String> {
    let read = || std::fs::read_to_string(path).ok();
    let what = format!("{text:?} in {}", path.display());
    let found = eventually(&what, || async { read().filter(|all| all.contains(text)) }).await;
    found.with_context(|| format!("the file holds {:?}", read()))
}
