//! WAL discovery: lists the WALs on all servers.

use std::collections::BTreeMap;

use futures::future::join_all;
use tracing::debug;

use super::replication::WalReplicas;
use crate::storage::FileFault;
use crate::storage::wal::client::WalClient;
use crate::storage::wal::endpoint::WalEndpoint;

/// The WALs found, and the reachable and unreachable servers.
#[derive(Debug, Default)]
pub(super) struct WalListing {
    pub(super) wals: BTreeMap<String, WalReplicas>,
    pub(super) reachable: Vec<WalEndpoint>,
    pub(super) unreachable: Vec<WalEndpoint>,
}

/// Queries the server of every disk. The client does not wait for those that it suspects.
///
/// # Errors
/// If the endpoint files cannot be read.
pub(super) async fn list_wals(client: &WalClient) -> Result<WalListing, FileFault> {
    Ok(list_wals_on(client, client.endpoints()?).await)
}

pub(super) async fn list_wals_on(client: &WalClient, endpoints: Vec<WalEndpoint>) -> WalListing {
    let lists = join_all(endpoints.iter().map(|endpoint| client.list(endpoint))).await;

    let mut listing = WalListing::default();
    for (endpoint, list) in endpoints.into_iter().zip(lists) {
        match list {
            Ok(logs) => {
                for info in logs {
                    let replicas = listing.wals.entry(info.name.clone());
                    replicas.or_insert_with_key(|name| WalReplicas::new(name)).add(&endpoint, info);
                }
                listing.reachable.push(endpoint);
            }
            Err(error) => {
                debug!(%error, "WAL server is unreachable");
                listing.unreachable.push(endpoint);
            }
        }
    }

    listing.wals.values_mut().for_each(WalReplicas::ignore_torn_tail);
    listing
}
