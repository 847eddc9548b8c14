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
use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::endpoint::WalEndpoint;

/// Time before the first check of a pending request, and between checks.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A host that accepts no connection within this time is silent.
const SILENCE_TIMEOUT: Duration = Duration::from_millis(700);
/// The kernel repeats a lost SYN only after a second, so a check tries several connections.
const CONNECT_ATTEMPTS: u32 = 3;
/// How long a listing shows that its server is live. Just above the time between the scans of an idle job.
const LISTING_LIFETIME: Duration = Duration::from_millis(1_200);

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

/// The servers that have recently listed their WALs, which therefore need no probe.
#[derive(Default)]
pub(super) struct RecentListings {
    /// By disk ID and address.
    listed_at: Mutex<BTreeMap<(String, String), Instant>>,
    /// Notified when one of these servers fails to list its WALs.
    pub(super) failure: Notify,
}

impl RecentListings {
    pub(super) fn record(&self, endpoint: &WalEndpoint, has_succeeded: bool, now: Instant) {
        let key = (endpoint.id.clone(), endpoint.address.clone());
        let mut listed_at = lock(&self.listed_at);
        if has_succeeded {
            listed_at.retain(|_, at| now < *at + LISTING_LIFETIME);
            listed_at.insert(key, now);
        } else if listed_at.remove(&key).is_some() {
            self.failure.notify_one();
        }
    }

    pub(super) fn contains(&self, endpoint: &WalEndpoint, now: Instant) -> bool {
        let key = (endpoint.id.clone(), endpoint.address.clone());
        lock(&self.listed_at).get(&key).is_some_and(|at| now < *at + LISTING_LIFETIME)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn a_listing_vouches_for_one_disk_until_it_expires_or_another_fails() {
        let disk =
            |id: &str| WalEndpoint { id: id.to_owned(), address: "a:1".to_owned(), ..WalEndpoint::default() };
        let listings = RecentListings::default();
        let now = Instant::now();
        listings.record(&disk("new"), true, now);
        listings.record(&disk("old"), false, now);
        assert_eq!(["new", "old"].map(|id| listings.contains(&disk(id), now)), [true, false]);
        assert!(!listings.contains(&disk("new"), now + LISTING_LIFETIME));
        assert_eq!(listings.failure.notified().now_or_never(), None);

        listings.record(&disk("new"), false, now);
        assert!(!listings.contains(&disk("new"), now));
        assert_eq!(listings.failure.notified().now_or_never(), Some(()));
    }
}
