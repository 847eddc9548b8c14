//! WAL scrubber: reads a disk's WALs slowly and repeatedly, so that a corrupt replica is found while another is intact.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::storage::wal::endpoint::WalEndpoint;
use crate::storage::wal::store::WalStore;

const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const PASS_INTERVAL: Duration = Duration::from_secs(10);
const STEP_BYTES: u64 = 1 << 20;
const STEP_INTERVAL: Duration = Duration::from_millis(500);

/// Runs while polled. A removed WAL that cannot be written again becomes the `endpoint`'s error.
pub(super) async fn run(store: &Arc<WalStore>, endpoint: &watch::Sender<WalEndpoint>) -> Infallible {
    tokio::select! {
        never = verify_blocks(store) => never,
        never = restore_removed(store, endpoint) => never,
    }
}

async fn verify_blocks(store: &Arc<WalStore>) -> Infallible {
    loop {
        sleep(PASS_INTERVAL).await;

        for log in store.list() {
            for at in (0..log.size).step_by(STEP_BYTES as usize) {
                let store = Arc::clone(store);
                let name = log.name.clone();
                // The store records the corrupt blocks, and the driver finds them in its listing.
                drop(spawn_blocking(move || store.read(&name, at, at + STEP_BYTES)).await);
                sleep(STEP_INTERVAL).await;
            }
        }
    }
}

async fn restore_removed(store: &Arc<WalStore>, endpoint: &watch::Sender<WalEndpoint>) -> Infallible {
    let mut reported = None;
    loop {
        sleep(REMOVAL_CHECK_INTERVAL).await;

        let store = Arc::clone(store);
        let Ok(result) = spawn_blocking(move || store.restore_removed()).await else { continue };
        let error = result.err().map(|error| format!("its WAL files were removed: {error}"));
        if error != reported && endpoint.borrow().error == reported {
            endpoint.send_modify(|endpoint| endpoint.error.clone_from(&error));
            reported = error;
        }
    }
}
