//! The queue of demands: finds room for work that ordinary offers do not serve.
//!
//! ```text
//! REQUEST, waiting drivers ──► demands ── no progress for 1 s ──► pass ──► claims ──► directed offers
//!                                                                  │          └─────► withheld by the allocator
//!                                                                  └──► victims ──► MarkKill ──► kill
//! ```
//!
//! A pass surveys the agents and plans every stalled demand again. The only things that it inherits are the claims for
//! which tasks were evicted, and which demand is at the head of the queue. All of this is leader-local. The registry
//! holds only the kill markers of the victims, from which a new leader learns that room is already being made.

mod allocation;
mod backoff;
pub(super) mod delivery;
mod demand;
mod departures;
mod losses;
mod planning;
pub(super) mod preemption;
mod recovery;
mod request;
mod table;
#[cfg(test)]
mod tests;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(super) use delivery::{DIRECTED_OFFER_TIMEOUT_MS, DirectedOffer};
pub use view::{DemandKey, DemandState, QueueEntry, QueueView, WaitReason};

use self::allocation::Pacing;
use self::backoff::Backoffs;
use self::demand::{Claim, Entry};
use self::departures::Departures;
use self::losses::Losses;
use self::planning::{Head, Sweeps, TaskCache};
use self::recovery::Recovery;
use crate::allocator::{Demand, Quantities};
use crate::ids::{AgentId, FrameworkId};

/// Settings of the queue, in milliseconds of cluster time.
#[derive(Clone, Debug, PartialEq)]
pub struct QueueConfig {
    /// Time without progress after which the queue looks after a demand.
    pub stall_ms: u64,
    /// Time for which a framework may hold an offer that a stalled demand fits into.
    pub idle_offer_ms: u64,
    /// Time without progress after which a demand that is not urgent may claim agents.
    pub claim_after_ms: u64,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self { stall_ms: 1_000, idle_offer_ms: 5_000, claim_after_ms: 10_000 }
    }
}

/// The claims on each agent, in the order in which they get its resources.
type Claims = BTreeMap<AgentId, Vec<Claim>>;

#[derive(Debug, Default)]
pub(super) struct Queue {
    entries: BTreeMap<DemandKey, Entry>,
    /// The frameworks that have stated demands during their current subscription.
    requesters: BTreeSet<FrameworkId>,
    /// The supervisor's demands, as last copied into `entries`.
    driver_demands: Arc<[Demand]>,
    claims: Claims,
    /// The free resources that claims outside guarantees withhold.
    withheld_headroom: Quantities,
    /// The part of it that evictions have made, as of the present round of deliveries.
    evicted_room: Quantities,
    head: Head,
    backoffs: Backoffs,
    losses: Losses,
    departures: Departures,
    recovery: Recovery,
    tasks: TaskCache,
    sweeps: Sweeps,
    pacing: Pacing,
    /// Number of tasks that this leader has evicted.
    preemptions: u64,
    /// Directed offers start at different ports, so that a port that a stray process holds fails only one launch.
    next_port: u64,
}
