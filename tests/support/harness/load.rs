//! Limit on the tests that keep a cluster busy. Most tests wait, but these use about a core each, and they sort next
//! to each other. All at once, they starve each other until their timeouts expire.

use std::sync::LazyLock;
use std::thread::available_parallelism;

use tokio::sync::{Semaphore, SemaphorePermit};

static CORES: LazyLock<usize> = LazyLock::new(|| available_parallelism().map_or(1, usize::from));
static FREE_CORES: LazyLock<Semaphore> = LazyLock::new(|| Semaphore::new(*CORES));

/// Waits until fewer busy tests run than the machine has cores.
pub async fn reserve_core() -> anyhow::Result<SemaphorePermit<'static>> {
    Ok(FREE_CORES.acquire().await?)
}

/// Waits until no other busy test runs.
pub async fn reserve_all_cores() -> anyhow::Result<SemaphorePermit<'static>> {
    Ok(FREE_CORES.acquire_many(u32::try_from(*CORES)?).await?)
}
