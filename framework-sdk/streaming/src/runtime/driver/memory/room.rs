//! The search for room for a larger driver, in the offers of its own framework.
//!
//! A driver that asked for memory without room would stop a stream that may never need it. An offer shows what is free,
//! within the role's quota and reservations, and needs no right to see the work of other teams.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tepui_proto::resources::Resources;
use tepui_sdk::v1;
use tepui_std_ext::sync::lock;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use crate::runtime::driver::resources;

/// What a larger driver needs.
#[derive(Clone, Debug)]
pub(super) struct RoomRequest {
    /// The driver's agent, on which its successor also gets what it has now.
    pub(super) agent: String,
    pub(super) cpus: f64,
    pub(super) reserved_mib: u64,
    /// Less is not worth a relaunch.
    pub(super) min_mib: u64,
}

impl RoomRequest {
    /// Returns the memory that the driver could have on the agent of `offer`.
    fn measure(&self, offer: &v1::Offer, is_suitable: impl Fn(&str) -> bool) -> u64 {
        let offered = Resources::from_proto(&offer.resources).unwrap_or_default();
        let agent = offer.agent_id.as_ref().map_or("", |id| id.value());
        if agent == self.agent {
            return self.reserved_mib + resources::count_mem_mib(&offered);
        }

        let has_cpus = resources::take(&offered, self.cpus, 0).is_some();
        if has_cpus && offer.unavailability.is_none() && is_suitable(agent) {
            resources::count_mem_mib(&offered)
        } else {
            0
        }
    }
}

struct PendingSearch {
    request: RoomRequest,
    found: oneshot::Sender<u64>,
}

/// Connects the driver's memory monitor with its framework scheduler. Clones share the search.
#[derive(Clone, Default)]
pub(crate) struct RoomSearch {
    pending: Arc<Mutex<Option<PendingSearch>>>,
    started: Arc<Notify>,
}

impl RoomSearch {
    /// Returns the most memory that an offer has room for, if one within `limit` has enough.
    pub(super) async fn find(&self, request: RoomRequest, limit: Duration) -> Option<u64> {
        let (found, result) = oneshot::channel();
        *lock(&self.pending) = Some(PendingSearch { request, found });
        self.started.notify_one();
        timeout(limit, result).await.ok()?.ok()
    }

    pub(crate) async fn wait_for_start(&self) {
        self.started.notified().await;
    }

    pub(crate) fn is_active(&self) -> bool {
        lock(&self.pending).as_ref().is_some_and(|search| !search.found.is_closed())
    }

    /// Returns the index of the offer that has ended the search. The driver moves only to an agent that `is_suitable`.
    pub(crate) fn on_offers(
        &self,
        offers: &[v1::Offer],
        is_suitable: impl Fn(&str) -> bool,
    ) -> Option<usize> {
        let mut pending = lock(&self.pending);
        let request = &pending.as_ref()?.request;

        let rooms = offers.iter().map(|offer| request.measure(offer, &is_suitable));
        let (index, room_mib) = rooms.enumerate().max_by_key(|(_, room_mib)| *room_mib)?;
        if room_mib < request.min_mib {
            return None;
        }

        pending.take()?.found.send(room_mib).ok()?;
        Some(index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offer(agent: &str, resources: &str) -> v1::Offer {
        v1::Offer {
            agent_id: Some(v1::AgentId { value: Some(agent.to_owned()) }),
            resources: Resources::parse(resources).unwrap().to_proto(),
            ..v1::Offer::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_drivers_own_agent_counts_what_it_has_now() {
        for (offers, expected) in [
            (vec![offer("own", "mem:300")], Some(700)),
            (vec![offer("own", "mem:50"), offer("other", "cpus:1;mem:499")], None),
            (vec![offer("other", "mem:900")], None),
            (vec![offer("unshared", "cpus:1;mem:900")], None),
            (vec![offer("own", "mem:300"), offer("other", "cpus:1;mem:900")], Some(900)),
        ] {
            let search = RoomSearch::default();
            let request = RoomRequest { agent: "own".to_owned(), cpus: 0.5, reserved_mib: 400, min_mib: 500 };
            let offering = async {
                search.wait_for_start().await;
                search.on_offers(&offers, |agent| agent != "unshared").is_some()
            };

            let outcome = tokio::join!(search.find(request, Duration::from_secs(5)), offering);
            assert_eq!(outcome, (expected, expected.is_some()));
            assert!(!search.is_active());
        }
    }
}
