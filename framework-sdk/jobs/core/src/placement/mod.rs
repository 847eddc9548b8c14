//! Placement: assigns a job's waiting tasks to offers, and keeps the places of instances with volumes.
//!
//! ```text
//! offers ──► watching jobs: upkeep of reservations, inquiries about successors
//!        ──► the queue: demand ──► planner ──► launch, or else claims
//! ```

mod abandoned;
mod adoption;
mod claims;
mod demand;
mod destination;
mod failures;
mod fixed_ports;
mod freed_slots;
mod launch;
mod need;
mod owner;
mod planner;
mod prepared;
mod probes;
mod spread;
mod successor;
mod upkeep;
mod watch;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use tepui_proto::sharing::MAX_DEMANDS;

pub(crate) use self::abandoned::AbandonedVolumes;
use self::adoption::VolumeSearch;
pub(crate) use self::claims::Claim;
pub(crate) use self::demand::Demand;
use self::failures::RecentFailures;
pub(crate) use self::fixed_ports::FixedPorts;
use self::fixed_ports::{PortClaim, Refusal};
pub(crate) use self::freed_slots::FreedSlots;
pub(crate) use self::need::{Need, to_ranges};
pub(crate) use self::owner::Owner;
use self::planner::{Planner, check_constraints};
pub(crate) use self::prepared::{PreparedLaunches, may_prepare};
pub(crate) use self::spread::SpreadStage;
use self::spread::SpreadWait;
use self::successor::Inquiry;
pub(crate) use self::successor::{Successor, may_stop_first};
use self::upkeep::Chore;
pub(crate) use self::upkeep::OfferScope;
pub(crate) use self::watch::Watch;
use crate::context::{Context, JobName};
use crate::job::Job;
use crate::offers::OfferPool;

pub(crate) const STORE_FULL: &str = "the job store is nearly full; purge jobs that are no longer needed";
/// How long a `per_agent` service demands room on an agent after that agent's latest offer.
const UNCOVERED_TTL_MS: u64 = 3_600_000;

/// Position in the queue: by priority, then services before batch runs, then by age.
pub(crate) type QueueKey = (Reverse<u32>, u64, JobName);

/// What placement knows about a job besides its demand. Only the owners' records are stored.
#[derive(Default)]
pub(crate) struct PlacementState {
    /// By index, for each pin with volumes.
    pub(crate) owners: BTreeMap<u32, Owner>,
    chores: BTreeMap<u32, Chore>,
    inquiries: BTreeMap<u32, Inquiry>,
    /// The newest generation of offers that the chores and inquiries have seen.
    seen_generation: u64,
    /// Offers that were declined may now be of use to an inquiry or a transfer.
    pub(crate) needs_offers: bool,
    /// When an owner looks at a new offer even if its agent has not changed.
    next_look_ms: Option<u64>,
    port_claims: BTreeSet<PortClaim>,
    /// By agent.
    refusals: BTreeMap<String, Refusal>,
    failures: RecentFailures,
    spread: Option<SpreadWait>,
    volume_search: VolumeSearch,
}

impl Job {
    /// Launches up to `limit` tasks, or a whole gang. Returns how many.
    pub(crate) fn place(&mut self, context: &mut Context, pool: &mut OfferPool, limit: usize) -> usize {
        if self.demand.seen_generation == pool.generation {
            return 0;
        }
        if self.record.purge {
            self.release_volumes(pool);
            return 0;
        }

        let version = self.version_to_place();
        let now_ms = context.now_ms;
        // While a job with `spread` waits for more offers to choose from, it only claims them.
        if now_ms < self.demand.gathered_at_ms {
            self.claim_offers(context, pool, version);
            return 0;
        }

        self.unpin_excluded_agents(pool);
        // An index whose agent makes offers again no longer pauses a rollout, which may not fit there.
        let is_offered =
            |index: &u32| self.pins.get(index).is_some_and(|pin| pool.agents.contains_key(&pin.agent));
        self.service.evicted.retain(|index| !is_offered(index));

        let placed = self.plan_and_launch(context, pool, limit, None);

        // The limit was not the obstacle, so these offers have nothing more for this job.
        if placed < limit {
            self.demand.seen_generation = pool.generation;
            self.note_uncovered_agents(now_ms, pool);
            // Masters that direct offers make claims themselves. One of this scheduler would only delay their backfill.
            if !context.masters_direct {
                self.claim_offers(context, pool, version);
            }
        }
        placed
    }

    /// Launches as many tasks of one demand as fit the offers that were directed to it. Returns how many.
    pub(crate) fn place_directed(
        &mut self,
        context: &mut Context,
        pool: &mut OfferPool,
        demand: &str,
    ) -> usize {
        self.plan_and_launch(context, pool, usize::MAX, Some(demand))
    }

    fn plan_and_launch(
        &mut self,
        context: &mut Context,
        pool: &mut OfferPool,
        limit: usize,
        demand: Option<&str>,
    ) -> usize {
        let mut placed = 0;
        for version in self.version_to_restore().into_iter().chain([self.version_to_place()]) {
            placed += self.launch_version(context, pool, version, limit - placed, demand);
        }
        placed
    }

    fn launch_version(
        &mut self,
        context: &mut Context,
        pool: &mut OfferPool,
        version: u64,
        limit: usize,
        demand: Option<&str>,
    ) -> usize {
        let now_ms = context.now_ms;
        let spec = &self.specs[&version];
        let wanted = self.demand.tasks as usize;
        let mut planner = Planner::new(self, version, context, pool);
        planner.plan(if spec.gang { wanted } else { limit }, demand);
        let Planner { mut assignments, mut remaining, rejections, next_port, .. } = planner;

        let rejections = rejections.into_iter().map(|(reason, host)| (reason, host.to_owned())).collect();
        self.demand.note_rejections(context, rejections);

        if spec.gang && assignments.len() < wanted {
            assignments.clear();
            remaining.clear();
        }
        for (agent, free) in remaining {
            pool.agents.entry(agent).and_modify(|offer| offer.free = free);
        }

        let placed = assignments.len();
        self.launch(context, pool, version, assignments);
        self.demand.tasks = self.demand.tasks.saturating_sub(placed as u32);
        if placed > 0 {
            self.demand.since_ms = now_ms;
            context.next_port = next_port;
            self.publish_fixed_ports(context);
        }
        placed
    }

    /// Remembers the agents that a service with an instance on each could not start on for lack of room.
    fn note_uncovered_agents(&mut self, now_ms: u64, pool: &OfferPool) {
        let spec = &self.specs[&self.record.version];
        if !spec.per_agent {
            return;
        }

        let covered: BTreeSet<&String> = self.pins.values().map(|pin| &pin.agent).collect();
        let uncovered = &mut self.demand.uncovered;
        uncovered.retain(|agent, until_ms| *until_ms > now_ms && !pool.agents.contains_key(agent));
        for (agent, offer) in &pool.agents {
            if uncovered.len() < MAX_DEMANDS
                && !covered.contains(agent)
                && check_constraints(spec, offer).is_ok()
            {
                uncovered.insert(agent.clone(), now_ms + UNCOVERED_TTL_MS);
            }
        }
    }

    /// Gives up the agents that a service with an instance on each no longer matches.
    fn unpin_excluded_agents(&mut self, pool: &OfferPool) {
        for index in std::mem::take(&mut self.service.wanted) {
            let offer = self
                .pins
                .get(&index)
                .filter(|pin| pin.volume_id.is_none())
                .and_then(|pin| pool.agents.get(&pin.agent));
            if offer.is_some_and(|offer| check_constraints(self.spec_to_start(index), offer).is_err()) {
                self.set_pin(index, None);
            } else {
                self.service.wanted.push(index);
            }
        }
    }
}
