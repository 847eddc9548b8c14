//! WAL discovery: lists the WALs on all servers. Servers that were recently unreachable are skipped, to avoid waiting
//! for them on every scan.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use tracing::debug;

use super::copies::Copies;
use crate::files::FileFault;
use crate::receiver::{Depot, Depots};

/// An unreachable server is retried after this time, or immediately if its address changes.
const ASKED_AGAIN: Duration = Duration::from_secs(5);

/// The WALs found, and the reachable and unreachable servers.
#[derive(Debug, Default)]
pub(super) struct Found {
    pub(super) held: BTreeMap<String, Copies>,
    pub(super) there: Vec<Depot>,
    pub(super) away: Vec<Depot>,
}

/// Tracks which servers were unreachable, and when.
#[derive(Debug, Default)]
pub(super) struct Inquiry {
    away: BTreeMap<String, Instant>,
}

impl Inquiry {
    /// Queries every server that has an endpoint file.
    ///
    /// # Errors
    /// If the endpoint files cannot be read.
    pub(super) async fn ask(&mut self, depots: &Depots) -> Result<Found, FileFault> {
        let (mut found, mut asked) = (Found::default(), Vec::new());
        for depot in depots.known()? {
            match self.away.get(&depot.address) {
                Some(since) if since.elapsed() < ASKED_AGAIN => found.away.push(depot),
                _ => asked.push(depot),
            }
        }
        let lists = join_all(asked.iter().map(|depot| depots.list(depot))).await;
        for (depot, list) in asked.into_iter().zip(lists) {
            match list {
                Ok(logs) => {
                    self.away.remove(&depot.address);
                    for info in logs {
                        let copies = found.held.entry(info.name.clone());
                        copies.or_insert_with_key(|name| Copies::new(name)).add(&depot, info);
                    }
                    found.there.push(depot);
                }
                Err(error) => {
                    debug!(%error, "WAL server is unreachable");
                    self.away.insert(depot.address.clone(), Instant::now());
                    found.away.push(depot);
                }
            }
        }
        let known = |address: &String| found.away.iter().any(|depot| depot.address == *address);
        self.away.retain(|address, _| known(address));
        Ok(found)
    }
}
