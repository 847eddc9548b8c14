//! Failure detector for WAL servers: tells a dead host from a slow one, and remembers the dead.
//!
//! While a request is pending, the client opens further connections. The kernel of a busy host accepts them, and a host
//! without power does not. Requests to a suspect server fail at once, until a probe in the background gets a response.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use futures::future::select_ok;
use tepui_std_ext::sync::lock;
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Time before the first check of a pending request, and between checks.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A host that accepts no connection within this time is silent.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(700);
/// The kernel repeats a lost SYN only after a second, so a check tries several connections.
const CONNECT_ATTEMPTS: u32 = 3;

/// Returns once the host at `address` no longer accepts connections.
pub(super) async fn wait_for_silence(address: &str) {
    loop {
        sleep(CHECK_INTERVAL).await;

        let attempts = (0..CONNECT_ATTEMPTS).map(|attempt| {
            Box::pin(async move {
                if attempt > 0 {
                    sleep(CHECK_INTERVAL * attempt).await;
                }
                TcpStream::connect(address).await
            })
        });
        if !matches!(timeout(SILENCE_TIMEOUT, select_ok(attempts)).await, Ok(Ok(_))) {
            return;
        }
    }
}

/// The suspect servers by address, each with the task that probes it.
#[derive(Default)]
pub(super) struct Suspects(Mutex<BTreeMap<String, JoinSet<()>>>);

impl Suspects {
    /// Suspects a server until `recovery` completes.
    pub(super) fn add(&self, address: &str, recovery: impl Future<Output = ()> + Send + 'static) {
        lock(&self.0).entry(address.to_owned()).or_insert_with(|| JoinSet::from_iter([recovery]));
    }

    pub(super) fn contains(&self, address: &str) -> bool {
        let mut suspects = lock(&self.0);
        suspects.retain(|_, probe| probe.try_join_next().is_none());
        suspects.contains_key(address)
    }

    /// Stops probing the addresses that are no longer in use.
    pub(super) fn retain(&self, is_used: impl Fn(&str) -> bool) {
        lock(&self.0).retain(|address, _| is_used(address));
    }
}
