//! WAL scrubber: reads a disk's WALs slowly and repeatedly, so that a corrupt replica is found while another is intact.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::warn;

use crate::storage::wal::store::WalStore;

const PASS_INTERVAL: Duration = Duration::from_secs(10);
const STEP_BYTES: u64 = 1 << 20;
const STEP_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(store: &Arc<WalStore>) -> Infallible {
    loop {
        sleep(PASS_INTERVAL).await;

        let listed = Arc::clone(store);
        for log in spawn_blocking(move || listed.list()).await.unwrap_or_default() {
            for at in (0..log.size).step_by(STEP_BYTES as usize) {
                let store = Arc::clone(store);
                let name = log.name.clone();
                drop(spawn_blocking(move || verify(&store, &name, at)).await);
                sleep(STEP_INTERVAL).await;
            }
        }
    }
}

fn verify(store: &WalStore, log: &str, at: u64) {
    if at == 0
        && let Err(error) = store.restore_if_removed(log)
    {
        warn!(%error, log, "failed to write a removed WAL again");
    }

    // The store records the corrupt blocks, and the driver finds them in its listing.
    drop(store.read(log, at, at + STEP_BYTES));
}
