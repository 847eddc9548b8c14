//! Plans the handover of claimed room to its demand: the offers that stand in the way, and the directed offers.
//!
//! A pass may be older than the last changes, so everything is checked again against the allocator's present state.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tepui_proto::resources::{Amount, Resources};
use tepui_proto::role::top_level;
use tepui_proto::tepui::sharing::preemption::Cause;
use tepui_proto::v1;

use super::Queue;
use super::demand::{Claim, ClaimKind, Origin, Spec};
use super::view::DemandKey;
use crate::allocator::{Allocation, Quantities, QuotaObstacle};
use crate::ids::{AgentId, OfferId};
use crate::master::Context;
use crate::master::offers::lifecycle::OutstandingOffer;

/// A directed offer is rescinded after this long. Its framework has asked for it, and others wait behind it.
pub(crate) const DIRECTED_OFFER_TIMEOUT_MS: u64 = 5_000;
/// The longest that a claim waits for the allocator to give frameworks without demands their first refusal.
const FIRST_REFUSAL_MS: u64 = 200;

/// What the queue knows about an offer that it has made for a demand.
#[derive(Debug)]
pub(crate) struct DirectedOffer {
    pub(super) key: DemandKey,
    pub(super) spec: Arc<Spec>,
    pub(super) tasks: u32,
    pub(super) follows_eviction: bool,
    pub(super) is_replacement: bool,
}

impl DirectedOffer {
    /// Returns the name to put into the offer. A framework that does not use the extension gets none.
    pub(crate) fn name(&self) -> Option<String> {
        (self.spec.origin == Origin::Stated).then(|| self.key.name.to_string())
    }
}

/// Some tasks of a claim, with resources that are free or only in ordinary offers.
pub(crate) struct Grant {
    pub(crate) agent: AgentId,
    /// The claim's position on its agent.
    index: usize,
    tasks: u32,
    pub(crate) resources: Resources,
}

/// When the offers that stand in a demand's way may be rescinded.
#[derive(Clone, Copy)]
enum RescindPolicy {
    AtOnce,
    /// After an offer has been held for the idle time, or the demand has been blocked for that long.
    WhenIdle {
        blocked_since_ms: u64,
    },
}

/// The deliveries of one allocation, before and after the allocator's plan.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Round {
    Urgent,
    AfterSlice,
    AfterWholePlan,
}

/// What a demand can get in this round.
pub(crate) struct Delivery {
    spec: Arc<Spec>,
    grants: Vec<Grant>,
    policy: RescindPolicy,
}

impl Delivery {
    pub(crate) fn is_for_driver(&self) -> bool {
        !self.spec.takes_offers()
    }

    pub(crate) fn grants(&self) -> &[Grant] {
        &self.grants
    }

    /// Returns the groups of grants that are made together or not at all.
    pub(crate) fn units(&self) -> impl Iterator<Item = &[Grant]> {
        self.grants.chunks(if self.spec.is_gang { self.grants.len() } else { 1 })
    }
}

impl Queue {
    /// The room that was held for a driver's restart looks free until the plan has placed that driver.
    pub(crate) fn awaits_driver_restart(&self, cx: &Context) -> bool {
        let mut held_on = self.driver_demands.iter().filter_map(|demand| demand.held_on.as_ref());
        held_on.any(|agent| cx.allocator.is_offerable(agent))
    }

    /// Lists the demands with their claimed agents, in the order of delivery.
    pub(crate) fn list_claimed_agents(&self, round: Round) -> Vec<(DemandKey, Vec<AgentId>)> {
        if self.claims.is_empty() || self.recovery.is_paused() {
            return Vec::new();
        }

        let mut agents_by_demand: BTreeMap<DemandKey, Vec<AgentId>> = BTreeMap::new();
        let mut resting_on_guarantee: BTreeSet<&DemandKey> = BTreeSet::new();
        for (agent, claims) in &self.claims {
            for claim in claims.iter().filter(|claim| round != Round::Urgent || claim.cause.is_some()) {
                let agents = agents_by_demand.entry(claim.key.clone()).or_default();
                if agents.last() != Some(agent) {
                    agents.push(agent.clone());
                }
                if claim.rests_on_guarantee() {
                    resting_on_guarantee.insert(&claim.key);
                }
            }
        }

        // These go first, or another delivery could use up the guarantee that the pass has confirmed for them.
        let mut demands: Vec<_> = agents_by_demand.into_iter().collect();
        demands.sort_by_key(|(key, _)| !resting_on_guarantee.contains(key));
        demands
    }

    pub(crate) fn begin_deliveries(&mut self, cx: &Context) {
        self.evicted_room = self.measure_evicted_room(cx);
    }

    pub(crate) fn plan_delivery(
        &mut self,
        cx: &Context,
        key: &DemandKey,
        agents: &[AgentId],
        round: Round,
    ) -> Option<Delivery> {
        let now_ms = cx.now.cluster_ms;
        let mut grants = self.find_grants(cx, key, agents);

        // The role may have used up its guarantee since the last pass. Only a pass counts the leaving tasks.
        let rests_on_guarantee = |grant: &Grant| self.claim_of(grant).is_some_and(Claim::rests_on_guarantee);
        if !self.pacing.is_pass_current && grants.iter().any(rests_on_guarantee) {
            self.mark_changed();
            return None;
        }

        // The demand's other grants could use up the guarantee too.
        grants.sort_by_key(|grant| !rests_on_guarantee(grant));

        let entry = self.entries.get_mut(key)?;
        if grants.is_empty() {
            // The urgent round has not looked at the demand's other claims.
            if round != Round::Urgent {
                entry.blocked_since_ms = None;
            }
            return None;
        }

        let spec = entry.spec.clone();
        let blocked_since_ms = *entry.blocked_since_ms.get_or_insert(now_ms);
        let is_urgent =
            grants.iter().any(|grant| self.claim_of(grant).is_some_and(|claim| claim.cause.is_some()));
        let policy = if is_urgent || !spec.takes_offers() {
            RescindPolicy::AtOnce
        } else if round == Round::AfterWholePlan || now_ms >= blocked_since_ms + FIRST_REFUSAL_MS {
            RescindPolicy::WhenIdle { blocked_since_ms }
        } else {
            return None;
        };
        Some(Delivery { spec, grants, policy })
    }

    pub(crate) fn record_offered(&mut self, key: &DemandKey, delivery: &Delivery, agents: &[AgentId]) {
        self.remove_met_claims(agents);
        if delivery.spec.origin == Origin::Plain {
            self.entries.remove(key);
        } else if let Some(entry) = self.entries.get_mut(key) {
            entry.blocked_since_ms = None;
        }
    }

    pub(crate) fn record_placed(&mut self, grant: &Grant) {
        if let Some(claim) = self.claims.get_mut(&grant.agent).and_then(|claims| claims.get_mut(grant.index))
        {
            claim.tasks = 0;
        }
        self.remove_met_claims(std::slice::from_ref(&grant.agent));
    }

    /// Returns what the demand's claims on these agents can get. A gang gets all or nothing.
    fn find_grants(&self, cx: &Context, key: &DemandKey, agents: &[AgentId]) -> Vec<Grant> {
        let Some(entry) = self.entries.get(key) else { return Vec::new() };
        let spec = &entry.spec;
        let is_wanted = match spec.origin {
            Origin::Stated | Origin::Plain => cx.allocator.wants_offers(&key.framework, spec.role()),
            Origin::Driver(_) => true,
            Origin::Anticipated => false,
        };
        if !is_wanted {
            return Vec::new();
        }

        let directed = cx.offers.directed().filter_map(|offered| offered.directed.as_ref());
        let offered: u32 =
            directed.filter(|directed| directed.key == *key).map(|directed| directed.tasks).sum();
        let mut missing = entry.count.saturating_sub(offered);
        let mut grants = Vec::new();
        for agent in agents.iter().filter(|agent| cx.allocator.is_offerable(agent)) {
            if spec.takes_offers() && are_volumes_on_offer(cx, agent, spec) {
                continue;
            }

            let free = cx.allocator.free(agent);
            let mut with_offers = free.clone();
            for offered in cx.offers.on_agent(agent).filter(|offered| offered.directed.is_none()) {
                with_offers += &offered.resources.exclusive();
            }

            let before = grants.len();
            self.add_grants(cx, key, spec, agent, [free, with_offers], &mut missing, &mut grants);
            if spec.is_gang && grants.len() == before {
                break;
            }
        }

        if spec.is_gang && missing > 0 { Vec::new() } else { grants }
    }

    /// Adds the grants of the demand's claims on one agent. Each comes from the first of the pools that has room for
    /// it, after the claims that are ahead of it.
    fn add_grants(
        &self,
        cx: &Context,
        key: &DemandKey,
        spec: &Arc<Spec>,
        agent: &AgentId,
        mut pools: [Resources; 2],
        missing: &mut u32,
        grants: &mut Vec<Grant>,
    ) {
        for (index, claim) in self.claims.get(agent).into_iter().flatten().enumerate() {
            let is_too_late = matches!(claim.kind, ClaimKind::Backfill { offer_by_ms, .. } if offer_by_ms < cx.now.cluster_ms);
            let is_own = claim.key == *key && Arc::ptr_eq(&claim.spec, spec) && !is_too_late;
            let needed = if spec.is_gang { claim.tasks } else { 1 };
            let count_in = |pool: &Resources| {
                if claim.spares_pieces && claim.is_waiting() {
                    spec.shape.count_in(&cx.allocator.beside_free_pieces(agent, spec.role(), pool.clone()))
                } else {
                    spec.shape.count_in(pool)
                }
            };
            let pool = pools.iter().find(|pool| is_own && *missing >= needed && count_in(pool) >= needed);
            let Some(pool) = pool else {
                for pool in &mut pools {
                    claim.take_from(pool);
                }
                continue;
            };

            let tasks = count_in(pool).min(claim.tasks).min(*missing);
            let resources = spec.shape.select_from_port(pool, tasks, self.next_port);
            for pool in &mut pools {
                *pool = pool.saturating_sub(&resources);
            }
            *missing -= tasks;
            grants.push(Grant { agent: agent.clone(), index, tasks, resources });
        }
    }

    /// Returns the offers to rescind for these grants, or `None` if they cannot be made now.
    pub(crate) fn plan_rescissions(
        &mut self,
        cx: &Context,
        delivery: &Delivery,
        grants: &[Grant],
    ) -> Option<Vec<OfferId>> {
        let blockers = self.find_blockers(cx, &delivery.spec, grants)?;

        let rescind_at_ms = |id: &OfferId| match delivery.policy {
            RescindPolicy::AtOnce => 0,
            RescindPolicy::WhenIdle { .. } if mutant!("idle-offers-kept") => u64::MAX,
            RescindPolicy::WhenIdle { blocked_since_ms } => {
                let made_ms = cx.offers.get(id).map_or(0, |offered| offered.made_ms);
                made_ms.min(blocked_since_ms).saturating_add(cx.config.queue.idle_offer_ms)
            }
        };
        let due_ms = blockers.iter().map(rescind_at_ms).max().unwrap_or(0);
        if due_ms > cx.now.cluster_ms {
            self.pacing.wake_at(due_ms);
            return None;
        }
        Some(blockers)
    }

    /// Returns the ordinary offers that must go, or `None` if quotas forbid the grants even without any.
    fn find_blockers(&self, cx: &Context, spec: &Spec, grants: &[Grant]) -> Option<Vec<OfferId>> {
        let mut wanted: BTreeMap<&AgentId, Resources> = BTreeMap::new();
        let mut amounts = Quantities::default();
        for grant in grants {
            *wanted.entry(&grant.agent).or_default() += &grant.resources;
            amounts = amounts.plus(&cx.allocator.measure_unreserved(&grant.resources));
        }

        let mut quotas = cx.allocator.quota_outlook();
        let mut blockers = Vec::new();
        let spares_pieces =
            grants.iter().filter_map(|grant| self.claim_of(grant)).all(|claim| claim.spares_pieces);
        for (agent, wanted) in wanted {
            let mut free = cx.allocator.free(agent);
            if spares_pieces {
                free = cx.allocator.beside_free_pieces(agent, spec.role(), free);
            }

            let mut lacking = wanted.saturating_sub(&free);
            for id in cx.offers.of_agent(agent) {
                let Some(offered) = cx.offers.get(&id).filter(|offered| offered.directed.is_none()) else {
                    continue;
                };
                let rest = lacking.saturating_sub(&offered.resources);
                if rest != lacking {
                    lacking = rest;
                    quotas.release(&offered.role, &cx.allocator.measure_unreserved(&offered.resources));
                    blockers.push(id);
                }
            }
        }

        let is_evicting =
            |grant: &Grant| self.claim_of(grant).is_some_and(|claim| claim.kind == ClaimKind::Evicting);
        let follows_eviction = grants.iter().all(is_evicting);
        if !follows_eviction {
            quotas.withhold(&self.evicted_room);
        }

        let is_other = |(id, offered): &(&OfferId, &OutstandingOffer)| {
            offered.directed.is_none() && !blockers.contains(id)
        };
        let mut others = cx.offers.all().filter(is_other);
        let mut for_quota = Vec::new();
        while let Some(obstacle) = quotas.find_obstacle(spec.role(), &amounts, &Quantities::default()) {
            // The victims have made up for the headroom, so the role only gives back what it was offered meanwhile.
            let helps = |holder: &str| {
                if follows_eviction {
                    top_level(holder) == top_level(spec.role())
                } else {
                    obstacle.is_eased_by(holder, spec.role())
                }
            };
            let Some((id, offered)) = others.find(|(_, offered)| helps(&offered.role)) else {
                if follows_eviction && obstacle == QuotaObstacle::OtherGuarantees {
                    break;
                }
                return None;
            };

            quotas.release(&offered.role, &cx.allocator.measure_unreserved(&offered.resources));
            for_quota.push(id.clone());
        }

        blockers.extend(for_quota);
        Some(blockers)
    }

    /// Returns the free resources that evictions have made for demands outside a guarantee. They cannot meet one.
    fn measure_evicted_room(&self, cx: &Context) -> Quantities {
        let mut room = Quantities::default();
        if cx.registry.quotas.is_empty() {
            return room;
        }

        let quotas = cx.allocator.quota_outlook();
        for (agent, claims) in &self.claims {
            let mut evicting = claims.iter().filter(|claim| claim.kind == ClaimKind::Evicting).peekable();
            if evicting.peek().is_none() {
                continue;
            }

            let mut free = cx.allocator.free(agent);
            for claim in evicting {
                let taken = cx.allocator.measure_unreserved(&claim.take_from(&mut free));
                if quotas.count_guaranteed(claim.spec.role(), &taken) == 0 {
                    room = room.plus(&taken);
                }
            }
        }
        room
    }

    /// Takes a grant out of its claim, and returns the offer to make for it.
    pub(crate) fn redeem(
        &mut self,
        cx: &Context,
        key: &DemandKey,
        delivery: &Delivery,
        grant: &Grant,
    ) -> Option<(Allocation, DirectedOffer)> {
        let spec = &delivery.spec;
        let claim = self.claims.get_mut(&grant.agent)?.get_mut(grant.index)?;
        claim.tasks -= grant.tasks;
        let follows_eviction = claim.kind == ClaimKind::Evicting;
        let is_replacement = claim.cause == Some(Cause::Replacement);
        if let Some(last_port) = grant.resources.ports().numbers().last() {
            self.next_port = last_port + 1;
        }

        // A demand does not list its persistent volumes, so the role's free ones on the agent come with the offer.
        let mut resources = grant.resources.clone();
        resources += &find_free_volumes(cx, key, spec, grant);
        resources += &find_preferred_ports(cx, spec, grant);

        let allocation = Allocation {
            agent: grant.agent.clone(),
            framework: key.framework.clone(),
            role: spec.role().clone(),
            resources,
            driver: None,
        };
        let directed = DirectedOffer {
            key: key.clone(),
            spec: spec.clone(),
            tasks: grant.tasks,
            follows_eviction,
            is_replacement,
        };
        Some((allocation, directed))
    }

    fn claim_of(&self, grant: &Grant) -> Option<&Claim> {
        self.claims.get(&grant.agent)?.get(grant.index)
    }

    fn remove_met_claims(&mut self, agents: &[AgentId]) {
        for agent in agents {
            let Some(claims) = self.claims.get_mut(agent) else { continue };
            claims.retain(|claim| claim.tasks > 0);
            if claims.is_empty() {
                self.claims.remove(agent);
            }
        }
    }
}

/// Returns whether a directed offer holds the role's volumes on this agent. The next one may need some of those.
fn are_volumes_on_offer(cx: &Context, agent: &AgentId, spec: &Spec) -> bool {
    cx.offers.on_agent(agent).any(|offered| {
        let mut resources = offered.resources.iter();
        offered.directed.is_some()
            && offered.role == *spec.role()
            && resources.any(|(identity, _)| identity.persistence_id().is_some() && !identity.is_shared())
    })
}

fn find_free_volumes(cx: &Context, key: &DemandKey, spec: &Spec, grant: &Grant) -> Resources {
    use v1::framework_info::capability::Type as Capability;
    let Some(framework) = cx.registry.frameworks.get(&key.framework) else { return Resources::new() };

    let mut free = cx.allocator.free(&grant.agent).saturating_sub(&grant.resources);
    // The allocator is not yet charged with the other offers of a gang.
    for offered in cx.offers.on_agent(&grant.agent) {
        free = free.less(&offered.resources);
    }
    free.filter(|identity| {
        identity.persistence_id().is_some()
            && identity.is_allocatable_to(spec.role())
            && (!identity.is_shared() || framework.has_capability(Capability::SharedResources))
            && (!identity.is_refined() || framework.has_capability(Capability::ReservationRefinement))
    })
}

fn find_preferred_ports(cx: &Context, spec: &Spec, grant: &Grant) -> Resources {
    let mut found = Resources::new();
    if spec.preferred_ports.is_empty() {
        return found;
    }

    let mut free = cx.allocator.free(&grant.agent).saturating_sub(&grant.resources);
    for offered in cx.offers.on_agent(&grant.agent) {
        free = free.less(&offered.resources);
    }
    for (identity, amount) in free.unreserved().iter().filter(|(identity, _)| identity.name() == "ports") {
        if let Amount::Ranges(ports) = amount {
            let common = ports.difference(&ports.difference(&spec.preferred_ports));
            found.insert(identity.clone(), Amount::Ranges(common));
        }
    }
    found
}
