//! Limit on the tests that keep a cluster busy. Most tests wait, but these use about a core each, and they sort next
//! to each other. All at once, they starve each other until their timeouts expire.

use tokio::sync::{Semaphore, SemaphorePermit};

const CORES: u32 = 2;

static FREE_CORES: Semaphore = Semaphore::const_new(CORES as usize);

/// Waits until at most one other busy test runs.
pub(crate) async fn reserve_core() -> anyhow::Result<SemaphorePermit<'static>> {
    Ok(FREE_CORES.acquire().await?)
}

/// Waits until no other busy test runs.
pub(crate) async fn reserve_all_cores() -> anyhow::Result<SemaphorePermit<'static>> {
    Ok(FREE_CORES.acquire_many(CORES).await?)
}
