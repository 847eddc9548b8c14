//! A receiver's admission: it acknowledges records only while its disk is listed where every later driver finds it.
//!
//! Admission does not expire, so a receiver keeps accepting while the driver or the masters are down.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{debug, info};

use super::wal_server::CurrentWal;
use crate::storage::register::StoreError;
use crate::storage::wal::client::{Announcement, WalClient};
use crate::storage::wal::endpoint::WalEndpoint;
use crate::storage::wal::roster::Roster;
use crate::storage::wal::store::WalStore;
use crate::storage::{Disk, FileFault};

/// Delay after a read that has returned no roster.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Shortest time between two reads of the register.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Longest time between two announcements of a pending receiver. Each read of the register also triggers one.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(1_200);
/// The same for an admitted receiver, which only checks that its endpoint file still exists.
const ADMITTED_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(5);

/// Whether a receiver may acknowledge records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Admission {
    Pending { reason: String },
    Admitted,
}

impl Default for Admission {
    fn default() -> Self {
        Self::Pending { reason: "the driver has not recorded its disk yet".to_owned() }
    }
}

/// Keeps this process's roster up to date. `read` returns the register's latest value, and `wait_for_change`
/// returns once there may be a newer one.
pub(crate) async fn follow_roster<F, W>(
    client: &WalClient,
    read: impl Fn() -> F,
    wait_for_change: impl Fn() -> W,
) -> Infallible
where
    F: Future<Output = Result<Vec<u8>, StoreError>>,
    W: Future<Output = ()>,
{
    loop {
        let found = read().await.and_then(|value| Roster::decode(&value));
        let is_current = matches!(found, Ok(Some(_)));
        match found {
            Ok(Some(roster)) => client.adopt_roster(roster),
            Ok(None) => {}
            Err(error) => debug!(%error, "failed to read the list of receivers"),
        }

        sleep(MIN_REFRESH_INTERVAL).await;
        tokio::select! {
            biased;
            () = client.refresh_requested() => {}
            () = wait_for_change(), if is_current => {}
            () = sleep(RETRY_DELAY), if !is_current => {}
        }
    }
}

/// Announces a receiver's endpoint whenever the list differs from it.
pub(super) struct Announcer {
    pub(super) client: WalClient,
    pub(super) work_hash: String,
    pub(super) endpoint: watch::Receiver<WalEndpoint>,
    pub(super) store: Arc<WalStore>,
    pub(super) current: CurrentWal,
    pub(super) admission: watch::Sender<Admission>,
    pub(super) disk: Disk,
}

impl Announcer {
    pub(super) async fn run(mut self) -> Infallible {
        let mut rosters = self.client.roster().subscribe();
        drop(self.endpoint.wait_for(|endpoint| !endpoint.address.is_empty()).await);

        loop {
            let endpoint = self.endpoint.borrow_and_update().clone();
            let departure = rosters.borrow_and_update().find_departure(&endpoint.id);
            let admission = match departure {
                Some(token) => self.depart(WalEndpoint { sealed: Some(token), ..endpoint }).await,
                None => self.announce(endpoint).await,
            };
            if admission == Admission::Admitted {
                self.set_sealed(false).await;
            }

            let interval = match admission {
                Admission::Admitted => ADMITTED_ANNOUNCE_INTERVAL,
                Admission::Pending { .. } => ANNOUNCE_INTERVAL,
            };
            self.set_admission(admission);

            tokio::select! {
                Ok(()) = self.endpoint.changed() => {}
                Ok(()) = rosters.changed() => {}
                () = sleep(interval) => {}
            }
        }
    }

    async fn announce(&self, endpoint: WalEndpoint) -> Admission {
        if self.client.files().is_some() {
            self.announce_in_file(endpoint).await
        } else {
            Box::pin(self.announce_to_driver(endpoint)).await
        }
    }

    /// Seals the disk, and confirms that unless the disk has already left the list.
    async fn depart(&self, sealed: WalEndpoint) -> Admission {
        self.set_sealed(true).await;

        let known = self.client.load_endpoints().await.unwrap_or_default();
        let listed = known.iter().find(|disk| disk.id == sealed.id);
        if listed.is_some_and(|disk| disk.address != sealed.address || disk.sealed != sealed.sealed) {
            self.announce(sealed).await;
        }
        Admission::Pending { reason: "its agent is being drained; use another receiver".to_owned() }
    }

    async fn set_sealed(&self, is_sealed: bool) {
        if self.store.is_sealed() == is_sealed {
            return;
        }

        let _writing = self.current.writing.lock().await;
        let store = Arc::clone(&self.store);
        // This fails only while the process exits.
        drop(tokio::task::spawn_blocking(move || store.set_sealed(is_sealed)).await);
    }

    fn set_admission(&self, admission: Admission) {
        if self.admission.send_replace(admission.clone()) != admission {
            info!(?admission, "the receiver's admission has changed");
        }
    }

    async fn announce_to_driver(&self, endpoint: WalEndpoint) -> Admission {
        let roster = self.client.roster().borrow().clone();
        if roster.lists(&endpoint) {
            return Admission::Admitted;
        }

        // The driver waits for a listed disk, even if it does not know the new address yet.
        let is_listed = roster.disks.iter().any(|disk| disk.id == endpoint.id);
        let announcement = Announcement { work_hash: self.work_hash.clone(), endpoint };
        let result = match roster.registrar {
            Some(registrar) => self.client.announce(registrar, &announcement).await,
            None => Ok(()),
        };
        self.client.request_refresh();

        match result {
            _ if is_listed => Admission::Admitted,
            Ok(()) => Admission::default(),
            Err(error) => Admission::Pending { reason: error.to_string() },
        }
    }

    async fn announce_in_file(&self, endpoint: WalEndpoint) -> Admission {
        let client = self.client.clone();
        let disk = self.disk;
        let previous = self.admission.borrow().clone();
        let is_admitted = previous == Admission::Admitted;

        let write = move || -> Result<(), FileFault> {
            let Some(files) = client.files() else { return Ok(()) };
            let known = match files.read()? {
                // The mount may be gone. A directory in its place would list no other disk.
                None if is_admitted => return Ok(()),
                Some(known) if is_admitted && known.contains(&endpoint) => return Ok(()),
                known => known.unwrap_or_default(),
            };

            files.write(&endpoint, disk)?;
            if is_admitted {
                // Any other disk of this agent is a successor.
                return Ok(());
            }
            endpoint.find_predecessors(&known).iter().try_for_each(|old| files.remove(old))
        };

        match tokio::task::spawn_blocking(write).await {
            Ok(Ok(())) => Admission::Admitted,
            Ok(Err(error)) if !is_admitted => Admission::Pending { reason: error.to_string() },
            _ => previous,
        }
    }
}
