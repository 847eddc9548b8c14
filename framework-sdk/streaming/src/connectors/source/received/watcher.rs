//! WAL watcher: waits until a receiver has written more than the last scan has seen, with one long poll for each.
//!
//! It only tells the driver when to scan. Scans decide what is read and which servers have failed, so a lost or false
//! signal costs time and nothing else.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::discovery::WalListing;
use crate::connectors::source::Wakeup;
use crate::storage::wal::client::{WalClient, WalClientError, WalProgress};
use crate::storage::wal::endpoint::WalEndpoint;

/// How soon the driver looks again for an unreachable server, which may come back with records.
const UNREACHABLE_INTERVAL: Duration = Duration::from_millis(200);

/// What the watcher knows about one WAL server.
struct WatchedServer {
    endpoint: WalEndpoint,
    /// The last scan found it reachable.
    is_reachable: bool,
    /// What a scan has seen, or the next one will.
    seen: WalProgress,
    poll: PollState,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum PollState {
    Idle,
    /// A poll outlives the wait that started it, because cancelling it would close its connection.
    Pending,
    /// The server is of a release without long polls.
    Unsupported,
}

/// Watches the WAL servers of one job.
#[derive(Default)]
pub(super) struct WalWatcher {
    /// By address.
    servers: BTreeMap<String, WatchedServer>,
    polls: JoinSet<(String, Result<WalProgress, WalClientError>)>,
    /// The last wait has ended with new input, and no scan has followed yet.
    has_signaled: bool,
}

impl WalWatcher {
    /// Records the servers that a scan has found, and how far it can read the WALs that they write.
    pub(super) fn record_listing(&mut self, listing: &WalListing) {
        let mut known = std::mem::take(&mut self.servers);
        for endpoint in listing.reachable.iter().chain(&listing.unreachable) {
            let old = known.remove(&endpoint.address);
            let server = WatchedServer {
                endpoint: endpoint.clone(),
                is_reachable: listing.reachable.contains(endpoint),
                poll: old.as_ref().map_or(PollState::Idle, |old| old.poll),
                seen: old.map(|old| old.seen).unwrap_or_default(),
            };
            // A disk that is no longer served may have had this address.
            self.servers.entry(endpoint.address.clone()).or_insert(server);
        }

        for (log, replicas) in &listing.wals {
            let progress = WalProgress { log: log.clone(), size: replicas.replicated_size() };
            if let Some(server) = replicas.writer().and_then(|writer| self.servers.get_mut(&writer.address)) {
                server.seen = progress.max(std::mem::take(&mut server.seen));
            }
        }
    }

    /// After a signal, polls again at once, so that input during the batch costs the next one no round trip.
    pub(super) fn poll_ahead(&mut self, client: &WalClient) {
        if std::mem::take(&mut self.has_signaled) {
            self.start_polls(client);
        }
    }

    pub(super) async fn wait(&mut self, client: &WalClient, mut deadline: Instant) -> Wakeup {
        // Without a server to wait on, the driver polls.
        let servers = || self.servers.values();
        if !servers().any(|server| server.is_reachable)
            || servers().any(|server| server.is_reachable && server.poll == PollState::Unsupported)
        {
            return Wakeup::MayHaveInput;
        }
        if servers().any(|server| !server.is_reachable) {
            deadline = deadline.min(Instant::now() + UNREACHABLE_INTERVAL);
        }

        loop {
            self.start_polls(client);
            let Ok(ended) = timeout_at(deadline, self.polls.join_next()).await else {
                return Wakeup::TimedOut;
            };
            let Some(Ok((address, result))) = ended else { return Wakeup::MayHaveInput };
            let Some(server) = self.servers.get_mut(&address) else { continue };

            server.poll = PollState::Idle;
            match result {
                Ok(progress) if progress <= server.seen => continue,
                Ok(progress) => {
                    server.seen = progress;
                    self.has_signaled = true;
                }
                Err(WalClientError::Rejected { status: 404, .. }) => server.poll = PollState::Unsupported,
                // The scan finds out what has happened to the server.
                Err(_) => {}
            }
            return Wakeup::MayHaveInput;
        }
    }

    fn start_polls(&mut self, client: &WalClient) {
        for server in self.servers.values_mut() {
            if !server.is_reachable || server.poll != PollState::Idle {
                continue;
            }

            server.poll = PollState::Pending;
            let client = client.clone();
            let endpoint = server.endpoint.clone();
            let seen = server.seen.clone();
            self.polls.spawn(Box::pin(async move {
                let result = client.wait_for_progress(&endpoint, &seen).await;
                (endpoint.address, result)
            }));
        }
    }
}
