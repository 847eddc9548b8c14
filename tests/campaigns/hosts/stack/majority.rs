//! Watches how many instances of a service accept connections, without asking Tepui.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Far shorter than the start of a JVM.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct MajorityWatch {
    sampler: JoinSet<usize>,
    stop: CancellationToken,
}

impl MajorityWatch {
    /// Starts to sample. The hosts must keep their power, so that a connection is either accepted or refused.
    pub(super) fn start(instances: Vec<SocketAddr>) -> Self {
        let stop = CancellationToken::new();
        let is_stopped = stop.clone();
        let mut sampler = JoinSet::new();
        sampler.spawn(async move {
            let mut most_down = 0;
            while !is_stopped.is_cancelled() {
                most_down = most_down.max(count_down(&instances).await);
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
            most_down
        });
        Self { sampler, stop }
    }

    /// Returns the most instances that were down at once.
    pub(super) async fn finish(mut self) -> anyhow::Result<usize> {
        self.stop.cancel();
        Ok(self.sampler.join_next().await.context("no sampler")??)
    }
}

/// Returns how many of the addresses accept no connection.
pub(super) async fn count_down(instances: &[SocketAddr]) -> usize {
    let connections = futures::future::join_all(instances.iter().copied().map(TcpStream::connect)).await;
    connections.iter().filter(|connection| connection.is_err()).count()
}
