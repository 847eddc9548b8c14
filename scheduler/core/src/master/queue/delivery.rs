//! Hands claimed room over to its demand: rescinds the offers that stand in the way, and makes directed offers.
//!
//! A pass may be older than the last changes, so everything is checked again against the allocator's present state.

use std::collections::BTreeMap;
use std::sync::Arc;

use tepui_proto::resources::{Amount, Resources};
use tepui_proto::role::top_level;
use tepui_proto::tepui::sharing::preemption::Cause;
use tepui_proto::v1;

use super::demand::{Claim, ClaimKind, Origin, Spec};
use super::view::DemandKey;
use crate::allocator::{Allocation, Quantities, QuotaObstacle};
use crate::ids::{AgentId, OfferId};
use crate::master::core::Master;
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
struct Grant {
    agent: AgentId,
    /// The claim's position on its agent.
    index: usize,
    tasks: u32,
    resources: Resources,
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
enum Round {
    Urgent,
    AfterSlice,
    AfterWholePlan,
}

impl Master {
    /// Delivers the urgent claims that can be met. It precedes the allocator's plan, whose offers could otherwise use
    /// up the guarantees and the headroom that the pass has counted on for these claims.
    pub(crate) fn deliver_urgent_claims(&mut self) {
        // The room that was held for a driver's restart looks free until the plan has placed that driver.
        let mut held_on = self.queue.driver_demands.iter().filter_map(|demand| demand.held_on.as_ref());
        if !held_on.any(|agent| self.allocator.is_offerable(agent)) {
            self.deliver_round(Round::Urgent);
        }
    }

    /// Delivers every claim that can be met. It follows the allocator's plan, in which frameworks without demands had
    /// the first refusal of claimed resources; `is_plan_complete` says whether that plan has reached every agent.
    pub(crate) fn deliver_claims(&mut self, is_plan_complete: bool) {
        self.deliver_round(if is_plan_complete { Round::AfterWholePlan } else { Round::AfterSlice });
    }

    fn deliver_round(&mut self, round: Round) {
        if self.queue.claims.is_empty() || self.queue.recovery.is_paused() {
            return;
        }

        let mut agents_by_demand: BTreeMap<DemandKey, Vec<AgentId>> = BTreeMap::new();
        for (agent, claims) in &self.queue.claims {
            for claim in claims.iter().filter(|claim| round != Round::Urgent || claim.cause.is_some()) {
                let agents = agents_by_demand.entry(claim.key.clone()).or_default();
                if agents.last() != Some(agent) {
                    agents.push(agent.clone());
                }
            }
        }
        if agents_by_demand.is_empty() {
            return;
        }

        self.sync_usage();
        self.queue.evicted_room = self.measure_evicted_room();
        let mut has_delivered = false;
        for (key, agents) in agents_by_demand {
            has_delivered |= self.deliver_demand(&key, &agents, round);
        }

        if has_delivered {
            self.queue.mark_changed();
            self.sync_driver_demands();
            self.publish_claims();
        }
    }

    /// Returns whether any of its claims were met.
    fn deliver_demand(&mut self, key: &DemandKey, agents: &[AgentId], round: Round) -> bool {
        let now_ms = self.now.cluster_ms;
        let grants = self.find_grants(key, agents);
        let Some(entry) = self.queue.entries.get_mut(key) else { return false };
        if grants.is_empty() {
            // The urgent round has not looked at the demand's other claims.
            if round != Round::Urgent {
                entry.blocked_since_ms = None;
            }
            return false;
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
            return false;
        };

        if !spec.takes_offers() {
            return self.place_driver(key, &spec, &grants);
        }

        let mut offers = Vec::new();
        let unit_size = if spec.is_gang { grants.len() } else { 1 };
        for unit in grants.chunks(unit_size) {
            if self.clear_way(&spec, unit, policy) {
                offers.extend(unit.iter().filter_map(|grant| self.make_directed_offer(key, &spec, grant)));
                self.sync_usage();
            }
        }
        if offers.is_empty() {
            return false;
        }

        self.send_offers(&key.framework, offers);
        self.remove_met_claims(agents);
        if spec.origin == Origin::Plain {
            self.queue.entries.remove(key);
        } else if let Some(entry) = self.queue.entries.get_mut(key) {
            entry.blocked_since_ms = None;
        }
        true
    }

    fn place_driver(&mut self, key: &DemandKey, spec: &Spec, grants: &[Grant]) -> bool {
        let [grant] = grants else { return false };
        let is_waiting =
            self.supervisor.demands(&self.registry, self.now).iter().any(|it| *it.driver == *key.name);
        if !is_waiting || !self.clear_way(spec, grants, RescindPolicy::AtOnce) {
            return false;
        }

        self.with_supervisor(|supervisor, cx| {
            supervisor.place(cx, &key.name, &grant.agent, &grant.resources)
        });
        self.sync_usage();
        if let Some(claim) =
            self.queue.claims.get_mut(&grant.agent).and_then(|claims| claims.get_mut(grant.index))
        {
            claim.tasks = 0;
        }
        self.remove_met_claims(std::slice::from_ref(&grant.agent));
        true
    }

    /// Returns what the demand's claims on these agents can get. A gang gets all or nothing.
    fn find_grants(&self, key: &DemandKey, agents: &[AgentId]) -> Vec<Grant> {
        let Some(entry) = self.queue.entries.get(key) else { return Vec::new() };
        let spec = &entry.spec;
        let is_wanted = match spec.origin {
            Origin::Stated | Origin::Plain => self.allocator.wants_offers(&key.framework, spec.role()),
            Origin::Driver(_) => true,
            Origin::Anticipated => false,
        };
        if !is_wanted {
            return Vec::new();
        }

        let directed = self.offers.directed().filter_map(|offered| offered.directed.as_ref());
        let offered: u32 =
            directed.filter(|directed| directed.key == *key).map(|directed| directed.tasks).sum();
        let mut missing = entry.count.saturating_sub(offered);
        let mut grants = Vec::new();
        for agent in agents.iter().filter(|agent| self.allocator.is_offerable(agent)) {
            if spec.takes_offers() && self.are_volumes_on_offer(agent, spec) {
                continue;
            }

            let free = self.allocator.free(agent);
            let mut with_offers = free.clone();
            for offered in self.offers.on_agent(agent).filter(|offered| offered.directed.is_none()) {
                with_offers += &offered.resources.exclusive();
            }

            let before = grants.len();
            self.add_grants(key, spec, agent, [free, with_offers], &mut missing, &mut grants);
            if spec.is_gang && grants.len() == before {
                break;
            }
        }

        if spec.is_gang && missing > 0 { Vec::new() } else { grants }
    }

    /// Returns whether a directed offer holds the role's volumes on this agent. The next one may need some of those.
    fn are_volumes_on_offer(&self, agent: &AgentId, spec: &Spec) -> bool {
        self.offers.on_agent(agent).any(|offered| {
            let mut resources = offered.resources.iter();
            offered.directed.is_some()
                && offered.role == *spec.role()
                && resources.any(|(identity, _)| identity.persistence_id().is_some() && !identity.is_shared())
        })
    }

    /// Adds the grants of the demand's claims on one agent. Each comes from the first of the pools that has room for
    /// it, after the claims that are ahead of it.
    fn add_grants(
        &self,
        key: &DemandKey,
        spec: &Arc<Spec>,
        agent: &AgentId,
        mut pools: [Resources; 2],
        missing: &mut u32,
        grants: &mut Vec<Grant>,
    ) {
        for (index, claim) in self.queue.claims.get(agent).into_iter().flatten().enumerate() {
            let is_too_late = matches!(claim.kind, ClaimKind::Backfill { offer_by_ms, .. } if offer_by_ms < self.now.cluster_ms);
            let is_own = claim.key == *key && Arc::ptr_eq(&claim.spec, spec) && !is_too_late;
            let needed = if spec.is_gang { claim.tasks } else { 1 };
            let pool =
                pools.iter().find(|pool| is_own && *missing >= needed && spec.shape.count_in(pool) >= needed);
            let Some(pool) = pool else {
                for pool in &mut pools {
                    claim.take_from(pool);
                }
                continue;
            };

            let tasks = spec.shape.count_in(pool).min(claim.tasks).min(*missing);
            let resources = spec.shape.select_from_port(pool, tasks, self.queue.next_port);
            for pool in &mut pools {
                *pool = pool.saturating_sub(&resources);
            }
            *missing -= tasks;
            grants.push(Grant { agent: agent.clone(), index, tasks, resources });
        }
    }

    /// Rescinds the offers that hold the grants' resources or their quota, and returns whether the grants can be made.
    /// Nothing is rescinded unless they then can.
    fn clear_way(&mut self, spec: &Spec, grants: &[Grant], policy: RescindPolicy) -> bool {
        let Some(blockers) = self.find_blockers(spec, grants) else { return false };

        let rescind_at_ms = |id: &OfferId| match policy {
            RescindPolicy::AtOnce => 0,
            RescindPolicy::WhenIdle { .. } if mutant!("idle-offers-kept") => u64::MAX,
            RescindPolicy::WhenIdle { blocked_since_ms } => {
                let made_ms = self.offers.get(id).map_or(0, |offered| offered.made_ms);
                made_ms.min(blocked_since_ms).saturating_add(self.config.queue.idle_offer_ms)
            }
        };
        let due_ms = blockers.iter().map(rescind_at_ms).max().unwrap_or(0);
        if due_ms > self.now.cluster_ms {
            self.queue.pacing.wake_at(due_ms);
            return false;
        }

        for id in &blockers {
            self.rescind(id);
        }
        self.sync_usage();
        true
    }

    /// Returns the ordinary offers that must go, or `None` if quotas forbid the grants even without any.
    fn find_blockers(&self, spec: &Spec, grants: &[Grant]) -> Option<Vec<OfferId>> {
        let mut wanted: BTreeMap<&AgentId, Resources> = BTreeMap::new();
        let mut amounts = Quantities::default();
        for grant in grants {
            *wanted.entry(&grant.agent).or_default() += &grant.resources;
            amounts = amounts.plus(&self.allocator.measure_unreserved(&grant.resources));
        }

        let mut quotas = self.allocator.quota_outlook();
        let mut blockers = Vec::new();
        for (agent, wanted) in wanted {
            let mut lacking = wanted.saturating_sub(&self.allocator.free(agent));
            for id in self.offers.of_agent(agent) {
                let Some(offered) = self.offers.get(&id).filter(|offered| offered.directed.is_none()) else {
                    continue;
                };
                let rest = lacking.saturating_sub(&offered.resources);
                if rest != lacking {
                    lacking = rest;
                    quotas.release(&offered.role, &self.allocator.measure_unreserved(&offered.resources));
                    blockers.push(id);
                }
            }
        }

        let is_evicting =
            |grant: &Grant| self.claim_of(grant).is_some_and(|claim| claim.kind == ClaimKind::Evicting);
        let follows_eviction = grants.iter().all(is_evicting);
        if !follows_eviction {
            quotas.withhold(&self.queue.evicted_room);
        }

        let is_other = |(id, offered): &(&OfferId, &OutstandingOffer)| {
            offered.directed.is_none() && !blockers.contains(id)
        };
        let mut others = self.offers.all().filter(is_other);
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

            quotas.release(&offered.role, &self.allocator.measure_unreserved(&offered.resources));
            for_quota.push(id.clone());
        }

        blockers.extend(for_quota);
        Some(blockers)
    }

    /// Returns the free resources that evictions have made for demands outside a guarantee. They cannot meet one.
    fn measure_evicted_room(&self) -> Quantities {
        let mut room = Quantities::default();
        if self.registry.quotas.is_empty() {
            return room;
        }

        let quotas = self.allocator.quota_outlook();
        for (agent, claims) in &self.queue.claims {
            let mut evicting = claims.iter().filter(|claim| claim.kind == ClaimKind::Evicting).peekable();
            if evicting.peek().is_none() {
                continue;
            }

            let mut free = self.allocator.free(agent);
            for claim in evicting {
                let taken = self.allocator.measure_unreserved(&claim.take_from(&mut free));
                if quotas.count_guaranteed(claim.spec.role(), &taken) == 0 {
                    room = room.plus(&taken);
                }
            }
        }
        room
    }

    fn make_directed_offer(&mut self, key: &DemandKey, spec: &Arc<Spec>, grant: &Grant) -> Option<v1::Offer> {
        let claim = self.queue.claims.get_mut(&grant.agent)?.get_mut(grant.index)?;
        claim.tasks -= grant.tasks;
        let follows_eviction = claim.kind == ClaimKind::Evicting;
        let is_replacement = claim.cause == Some(Cause::Replacement);
        if let Some(last_port) = grant.resources.ports().numbers().last() {
            self.queue.next_port = last_port + 1;
        }

        // A demand does not list its persistent volumes, so the role's free ones on the agent come with the offer.
        let mut resources = grant.resources.clone();
        resources += &self.find_free_volumes(key, spec, grant);
        resources += &self.find_preferred_ports(spec, grant);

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
        self.make_offer(&allocation, Some(directed))
    }

    fn find_free_volumes(&self, key: &DemandKey, spec: &Spec, grant: &Grant) -> Resources {
        use v1::framework_info::capability::Type as Capability;
        let Some(framework) = self.registry.frameworks.get(&key.framework) else { return Resources::new() };

        let mut free = self.allocator.free(&grant.agent).saturating_sub(&grant.resources);
        // The allocator is not yet charged with the other offers of a gang.
        for offered in self.offers.on_agent(&grant.agent) {
            free = free.less(&offered.resources);
        }
        free.filter(|identity| {
            identity.persistence_id().is_some()
                && identity.is_allocatable_to(spec.role())
                && (!identity.is_shared() || framework.has_capability(Capability::SharedResources))
                && (!identity.is_refined() || framework.has_capability(Capability::ReservationRefinement))
        })
    }

    fn find_preferred_ports(&self, spec: &Spec, grant: &Grant) -> Resources {
        let mut found = Resources::new();
        if spec.preferred_ports.is_empty() {
            return found;
        }

        let mut free = self.allocator.free(&grant.agent).saturating_sub(&grant.resources);
        for offered in self.offers.on_agent(&grant.agent) {
            free = free.less(&offered.resources);
        }
        for (identity, amount) in free.unreserved().iter().filter(|(identity, _)| identity.name() == "ports")
        {
            if let Amount::Ranges(ports) = amount {
                let common = ports.difference(&ports.difference(&spec.preferred_ports));
                found.insert(identity.clone(), Amount::Ranges(common));
            }
        }
        found
    }

    fn claim_of(&self, grant: &Grant) -> Option<&Claim> {
        self.queue.claims.get(&grant.agent)?.get(grant.index)
    }

    fn remove_met_claims(&mut self, agents: &[AgentId]) {
        for agent in agents {
            let Some(claims) = self.queue.claims.get_mut(agent) else { continue };
            claims.retain(|claim| claim.tasks > 0);
            if claims.is_empty() {
                self.queue.claims.remove(agent);
            }
        }
    }
}
