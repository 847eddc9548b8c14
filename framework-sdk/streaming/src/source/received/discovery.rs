//! WAL discovery: lists the WALs on all servers. Servers that were recently unreachable are skipped, to avoid waiting
//! for them on every scan.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tracing::debug;

use super::replication::WalReplicas;
use crate::receiver::{WalClient, WalEndpoint};
use crate::storage::FileFault;

/// An unreachable server is retried after this time, or immediately if its address changes.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The WALs found, and the reachable and unreachable servers.
#[derive(Debug, Default)]
pub(super) struct WalListing {
    pub(super) wals: BTreeMap<String, WalReplicas>,
    pub(super) reachable: Vec<WalEndpoint>,
    pub(super) unreachable: Vec<WalEndpoint>,
}

/// Tracks which servers were unreachable, and when.
#[derive(Debug, Default)]
pub(super) struct WalDiscovery {
    unreachable: BTreeMap<String, Instant>,
}

impl WalDiscovery {
    /// Queries every server that has an endpoint file.
    ///
    /// # Errors
    /// If the endpoint files cannot be read.
    pub(super) async fn list_wals(&mut self, client: &WalClient) -> Result<WalListing, FileFault> {
        let (mut listing, mut queried) = (WalListing::default(), Vec::new());
        for endpoint in client.endpoints()? {
            match self.unreachable.get(&endpoint.address) {
                Some(since) if since.elapsed() < RETRY_DELAY => listing.unreachable.push(endpoint),
                _ => queried.push(endpoint),
            }
        }
        let lists = join_all(queried.iter().map(|endpoint| client.list(endpoint))).await;
        for (endpoint, list) in queried.into_iter().zip(lists) {
            match list {
                Ok(logs) => {
                    self.unreachable.remove(&endpoint.address);
                    for info in logs {
                        let replicas = listing.wals.entry(info.name.clone());
                        replicas.or_insert_with_key(|name| WalReplicas::new(name)).add(&endpoint, info);
                    }
                    listing.reachable.push(endpoint);
                }
                Err(error) => {
                    debug!(%error, "WAL server is unreachable");
                    self.unreachable.insert(endpoint.address.clone(), Instant::now());
                    listing.unreachable.push(endpoint);
                }
            }
        }
        let is_unreachable =
            |address: &String| listing.unreachable.iter().any(|endpoint| endpoint.address == *address);
        self.unreachable.retain(|address, _| is_unreachable(address));
        Ok(listing)
    }
}
