//! The programs of `examples/stack` on separate hosts: each is updated, drained and cut off from power while its own
//! client writes, and must keep every write that it acknowledged.

mod client;
pub mod engines;
mod guide;
mod majority;
mod scenario;
mod system;
mod terminal;

use std::time::Duration;

pub use scenario::run;
pub use system::{HDFS, KAFKA, OPENSEARCH, OPENSEARCH_MIN_OPEN_FILES, POSTGRES, RELAYED_OPENSEARCH, System};
use tepui_testkit::Wait;

/// Detects a hang. One step may start several JVMs in a row on a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(8 * 60);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Polls `check` until it succeeds, for up to [`STEP_TIMEOUT`].
async fn wait_long_for<T>(
    what: &str,
    mut check: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let wait = Wait::up_to(STEP_TIMEOUT).every(POLL_INTERVAL);
    loop {
        match Box::pin(check()).await {
            Ok(value) => return Ok(value),
            Err(error) => wait.retry(|| format!("waiting for {what}: {error:#}")).await?,
        }
    }
}
