//! Allocation planner: for each agent, serves drivers' demands and then frameworks in sorter order, until no framework
//! can use the remainder.
//!
//! Charges the ledger as it goes, so that each decision sees the earlier ones. Roles that can no longer be served in
//! this plan (limit reached, or guarantee met) are parked: a role's allowance only shrinks during a plan, so it need
//! not be checked again for each agent. Roles at their limit stay parked; the others are unparked when the plan ends.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;

use tepui_proto::resources::Resources;

use super::constraints;
use super::cycle::{Stage, Step};
use super::explain::NoOfferReason;
use super::filters::{AgentFilters, ClientKey};
use super::ledger::{Client, ClientPosition, ClientProperties, Ledger, RoleNode};
use super::options::Sorter;
use super::quantities::{GPUS_INDEX, MAX_KINDS, Quantities};
use super::random_sorter;
use super::state::{Agent, Allocator};
use super::supply::{self, Eligibility};
use super::{Allocation, Demand};
use crate::ids::AgentId;

/// Estimated costs, in units of about 50 nanoseconds: visiting an agent, checking one framework, parking and unparking
/// a role, and making an offer (including all the master's work for it). A slice ends when its budget is used up.
const AGENT_COST: usize = 4;
const CHECK_COST: usize = 2;
const PARK_COST: usize = 20;
const OFFER_COST: usize = 240;

/// Working state of one plan.
pub(super) struct Planner<'a> {
    allocator: &'a Allocator,
    pub(super) ledger: Cow<'a, Ledger>,
    headroom: Quantities,
    /// Whether any role has a guarantee, in which case headroom must be preserved.
    has_guarantees: bool,
    demands: Vec<&'a Demand>,
    now_ms: u64,
    /// Roles parked for the guarantee stage, and roles parked until the plan ends.
    parked_for_stage: Vec<usize>,
    parked: Vec<usize>,
    /// With the random role sorter: the probability of each role.
    probabilities: Vec<(usize, f64)>,
    /// The random seed of the current step, and the role order drawn from it.
    sorter_seed: u64,
    role_order: Option<Vec<usize>>,
    cost: usize,
}

/// The agent being planned and its remaining resources.
pub(super) struct AgentSupply<'a> {
    pub(super) agent: &'a Agent,
    pub(super) remaining: Resources,
    is_unrestricted: bool,
    /// The agent is in a different region from the masters.
    remote: bool,
    filters: Option<&'a AgentFilters>,
}

struct Grant {
    position: ClientPosition,
    properties: Arc<ClientProperties>,
    resources: Resources,
}

impl Allocator {
    /// Allocates the agents of `steps` in order until the budget is used up, completing at least one step.
    ///
    /// `ledger` is the allocator's own, moved out for the call. Returns it with all allocations charged, the number of
    /// completed steps, and the allocations.
    pub(super) fn plan_steps<'s>(
        &self,
        ledger: Ledger,
        steps: impl Iterator<Item = Step<'s>>,
        now_ms: u64,
        budget: usize,
    ) -> (Ledger, usize, Vec<Allocation>) {
        let mut planner = Planner::with_ledger(self, Cow::Owned(ledger), now_ms);
        if self.options.role_sorter == Sorter::Random {
            planner.probabilities = planner.ledger.probabilities();
        }

        let mut allocations = Vec::new();
        // The resources that the guarantee stage leaves on each agent, for the second stage.
        let mut remaining: BTreeMap<&AgentId, Resources> = BTreeMap::new();
        let mut done = 0;
        for step in steps {
            done += 1;
            planner.cost = planner.cost.saturating_add(AGENT_COST);
            if let Some(agent) = self.agents.get(step.agent_id).filter(|agent| agent.is_offerable()) {
                let mut supply = AgentSupply::new(self, agent);
                if let Some(rest) = remaining.remove(&agent.id) {
                    supply.remaining = rest;
                }

                let before = allocations.len();
                planner.sorter_seed = step.sorter_seed;
                planner.role_order = None;
                planner.plan_agent(&mut supply, step.stage, &mut allocations);
                if step.stage == Stage::Guarantees && allocations.len() > before {
                    remaining.insert(&agent.id, supply.remaining);
                }
            }

            if planner.cost >= budget {
                break;
            }
        }

        (planner.finish(), done, allocations)
    }

    /// Returns whether this demand would fit on this agent if the `offered` resources were rescinded.
    pub fn would_fit(&self, demand: &Demand, agent: &AgentId, offered: &Resources) -> bool {
        let Some(agent) = self.agents.get(agent).filter(|agent| agent.is_offerable()) else { return false };
        let mut supply = AgentSupply::new(self, agent);
        supply.remaining += offered;
        supply.is_unrestricted = false;
        Planner::new(self, 0).fits(&supply, demand)
    }
}

impl<'a> AgentSupply<'a> {
    pub(super) fn new(allocator: &'a Allocator, agent: &'a Agent) -> AgentSupply<'a> {
        AgentSupply {
            agent,
            remaining: agent.free.clone(),
            is_unrestricted: agent.is_unrestricted,
            remote: agent.is_remote(allocator.options.region.as_deref()),
            filters: allocator.filters.for_agent(agent.id.as_str()),
        }
    }

    /// Returns when the framework's last active decline filter on this agent expires.
    pub(super) fn declined_until(&self, client: &ClientKey, now_ms: u64) -> Option<u64> {
        self.filters.and_then(|filters| filters.last_expiry(client, now_ms))
    }

    fn eligible(&self, eligibility: Eligibility<'_>) -> Resources {
        if self.is_unrestricted {
            self.remaining.clone()
        } else {
            supply::eligible(&self.remaining, eligibility)
        }
    }
}

impl<'a> Planner<'a> {
    /// Creates a scratch state for read-only queries.
    pub(super) fn new(allocator: &'a Allocator, now_ms: u64) -> Planner<'a> {
        Planner::with_ledger(allocator, Cow::Borrowed(&allocator.ledger), now_ms)
    }

    fn with_ledger(allocator: &'a Allocator, ledger: Cow<'a, Ledger>, now_ms: u64) -> Planner<'a> {
        Planner {
            allocator,
            headroom: allocator.headroom,
            has_guarantees: ledger.has_guarantees(),
            ledger,
            demands: allocator.demands.iter().collect(),
            now_ms,
            parked_for_stage: Vec::new(),
            parked: Vec::new(),
            probabilities: Vec::new(),
            sorter_seed: 0,
            role_order: None,
            cost: 0,
        }
    }

    /// Unparks the roles that were parked for this plan only, and returns the ledger.
    fn finish(self) -> Ledger {
        let mut ledger = self.ledger.into_owned();
        for role in self.parked_for_stage.into_iter().chain(self.parked) {
            ledger.set_parked(role, false);
        }
        ledger
    }

    fn plan_agent(&mut self, supply: &mut AgentSupply<'_>, stage: Stage, allocations: &mut Vec<Allocation>) {
        if stage == Stage::All {
            for role in std::mem::take(&mut self.parked_for_stage) {
                self.ledger.to_mut().set_parked(role, false);
            }
        }

        self.meet_demands(supply, allocations);
        while self.has_usable_resources(supply) {
            let Some(grant) = self.next_grant(supply, stage) else { return };
            self.apply_grant(supply, &grant);
            self.cost = self.cost.saturating_add(OFFER_COST);

            let (framework, role) = grant.properties.key.clone();
            let agent = supply.agent.id.clone();
            allocations.push(Allocation { agent, framework, role, resources: grant.resources, driver: None });
        }
    }

    /// Returns whether any framework could use the remaining resources. Avoids walking the roles for small leftovers.
    fn has_usable_resources(&self, supply: &AgentSupply<'_>) -> bool {
        !supply.remaining.is_empty()
            && (!supply.is_unrestricted
                || self.ledger.has_own_minimums()
                || self.allocator.minimum.is_met_by(&supply.remaining))
    }

    /// Serves drivers before frameworks. Drivers are few and request only what they need, and they would starve behind
    /// frameworks that are offered whole agents.
    fn meet_demands(&mut self, supply: &mut AgentSupply<'_>, allocations: &mut Vec<Allocation>) {
        let mut next = 0;
        while let Some(demand) = self.demands.get(next).copied() {
            if !self.fits(supply, demand) {
                next += 1;
                continue;
            }

            self.demands.remove(next);
            let counted = supply::charged_amounts(&demand.resources, &self.allocator.kinds, &supply.agent.id);
            self.headroom = self.headroom.minus(&counted.unreserved);
            if let Some(position) = self.ledger.find(demand.framework.as_str(), &demand.role) {
                self.ledger.to_mut().charge(position, &counted, 0);
            }

            supply.remaining = supply.remaining.less(&demand.resources);
            allocations.push(Allocation {
                agent: supply.agent.id.clone(),
                framework: demand.framework.clone(),
                role: demand.role.clone(),
                resources: demand.resources.clone(),
                driver: Some(demand.driver.clone()),
            });
        }
    }

    fn fits(&self, supply: &AgentSupply<'_>, demand: &Demand) -> bool {
        if demand.excluded_agent.as_ref() == Some(&supply.agent.id) {
            return false;
        }

        let eligibility = Eligibility { role: &demand.role, revocable: false, shared: false, refined: true };
        if !supply.eligible(eligibility).contains(&demand.resources) {
            return false;
        }

        let Some(node) = self.ledger.nearest_node(&demand.role) else { return true };
        let Some((top, quota)) = self.ledger.quota_of(node) else { return true };
        let required = supply::headroom(&demand.resources, &self.allocator.kinds);
        quota.below_limit(&top.consumed()).contains(&required)
    }

    /// Finds the first framework in sorter order that is eligible for resources of this agent and has not filtered them
    /// out.
    fn next_grant(&mut self, supply: &AgentSupply<'_>, stage: Stage) -> Option<Grant> {
        self.draw_roles();
        let mut checks = 0;
        let mut to_park = Vec::new();
        let available = match stage {
            Stage::Guarantees => supply::headroom(&supply.remaining, &self.allocator.kinds),
            Stage::All => Quantities::default(),
        };

        let visit = |index: usize, node: &RoleNode| {
            checks += 1;
            // This stage serves only roles with an unmet guarantee to which the agent can contribute.
            if stage == Stage::Guarantees {
                let unmet = self.unmet_guarantee(index);
                if unmet.is_zero() {
                    to_park.push(index);
                }
                if unmet.at_most(&available).is_zero() {
                    return ControlFlow::Continue(());
                }
            }

            let allowance = self.allowance(index);
            let mut try_grant = |(slot, client): (usize, &Client)| {
                checks += 1;
                let resources = self.offerable(supply, node, client, allowance.as_ref()).ok()?;
                Some(Grant {
                    position: ClientPosition { node: index, slot },
                    properties: client.properties.clone(),
                    resources,
                })
            };
            let grant = match self.allocator.options.framework_sorter {
                Sorter::Drf => node.queue().find_map(&mut try_grant),
                Sorter::Random => {
                    let seed = random_sorter::mix(self.sorter_seed ^ random_sorter::mix(index as u64));
                    random_sorter::uniform_order(seed, node.queue()).into_iter().find_map(&mut try_grant)
                }
            };

            if let Some(grant) = grant {
                return ControlFlow::Break(grant);
            }
            // No framework of this role takes anything. The role is parked only after the walk, which reads the order
            // that parking changes.
            if allowance.is_some_and(|max| self.is_exhausted(index, node, &max)) {
                to_park.push(index);
            }
            ControlFlow::Continue(())
        };

        let grant = match &self.role_order {
            None => self.ledger.walk(visit),
            Some(roles) => self.ledger.visit_in_order(roles, visit),
        };

        self.cost = self.cost.saturating_add(checks * CHECK_COST + to_park.len() * PARK_COST);
        self.park_roles(to_park, stage);
        grant
    }

    /// Takes roles that can get nothing out of the sorter's order, so that later searches skip them.
    fn park_roles(&mut self, roles: Vec<usize>, stage: Stage) {
        for role in roles {
            if self.is_at_limit(role) {
                self.ledger.to_mut().park_at_limit(role);
                continue;
            }

            self.ledger.to_mut().set_parked(role, true);
            match stage {
                Stage::Guarantees => self.parked_for_stage.push(role),
                Stage::All => self.parked.push(role),
            }
        }
    }

    /// Draws the role order for the current agent, if the role sorter is random and the order has not been drawn yet.
    fn draw_roles(&mut self) {
        if self.allocator.options.role_sorter == Sorter::Random && self.role_order.is_none() {
            self.role_order = Some(random_sorter::weighted_order(self.sorter_seed, &self.probabilities));
            self.cost = self.cost.saturating_add(self.probabilities.len() * CHECK_COST);
        }
    }

    /// Returns the resources of the agent that this framework would be offered now, or the reason for no offer.
    /// `allowance` is the allowance of its role.
    pub(super) fn offerable(
        &self,
        supply: &AgentSupply<'_>,
        node: &RoleNode,
        client: &Client,
        allowance: Option<&Quantities>,
    ) -> Result<Resources, NoOfferReason> {
        let properties = &*client.properties;
        let has_gpus = supply.agent.total_amounts.get(GPUS_INDEX) > 0;
        if has_gpus && self.allocator.options.filter_gpus && !properties.gpus {
            return Err(NoOfferReason::GpuAgent);
        }
        if supply.remote && !properties.region_aware {
            return Err(NoOfferReason::OtherRegion);
        }
        if supply.remaining.is_empty() {
            return Err(NoOfferReason::NothingFree);
        }

        let eligibility = Eligibility {
            role: &node.path,
            revocable: properties.revocable,
            shared: properties.shared,
            refined: properties.refined,
        };
        let mut resources = supply.eligible(eligibility);
        if resources.is_empty() {
            return Err(NoOfferReason::ReservedForOthers);
        }

        // Shared resources are never used up, so an offer of only those would repeat forever.
        let only_shared = |part: &Resources| {
            !supply.is_unrestricted && part.iter().all(|(identity, _)| identity.is_shared())
        };
        if only_shared(&resources) || !properties.minimum.is_met_by(&resources) {
            return Err(NoOfferReason::TooSmall);
        }

        if let Some(allowance) = allowance {
            resources = supply::shrink(&resources, allowance, &self.allocator.kinds);
            if only_shared(&resources) || !properties.minimum.is_met_by(&resources) {
                return Err(NoOfferReason::Quota);
            }
        }

        if let Some(constraints) = &properties.constraints
            && !constraints.allows(&supply.agent.properties())
        {
            return Err(NoOfferReason::Constraints);
        }

        let hidden =
            supply.filters.and_then(|filters| filters.hidden_until(&properties.key, &resources, self.now_ms));
        match hidden {
            Some(_) => Err(NoOfferReason::Refused),
            None => Ok(resources),
        }
    }

    /// Returns the amount of unreserved scalars that a role may take, or `None` if no quota restricts it.
    pub(super) fn allowance(&self, index: usize) -> Option<Quantities> {
        let quota = self.ledger.quota_of(index);
        if quota.is_none() && !self.has_guarantees {
            return None;
        }

        let mut max = Quantities([u64::MAX; MAX_KINDS]);
        if self.has_guarantees {
            let required = self.ledger.required_headroom();
            let surplus = self.headroom.minus(&required).plus(&self.unmet_guarantee(index));
            for kind in (0..MAX_KINDS).filter(|kind| required.get(*kind) > 0) {
                max.0[kind] = surplus.get(kind);
            }
        }

        if let Some((top, quota)) = quota {
            max = max.at_most(&quota.below_limit(&top.consumed()));
        }
        Some(max)
    }

    /// Returns the unmet part of the role's guarantee.
    fn unmet_guarantee(&self, index: usize) -> Quantities {
        let quota = self.ledger.quota_of(index);
        quota.map(|(top, quota)| quota.unsatisfied(&top.consumed())).unwrap_or_default()
    }

    /// Returns whether no agent can serve any framework of this role while its allowance is `allowance`. This requires
    /// that nothing is reserved for the role and nothing is revocable, so that everything it could take counts against
    /// the allowance.
    fn is_exhausted(&self, index: usize, node: &RoleNode, allowance: &Quantities) -> bool {
        self.allocator.revocable_agents == 0
            && !self.ledger.top(index).has_reservations()
            && node
                .queue()
                .all(|(_, client)| !client.properties.minimum.fits_within(allowance, &self.allocator.kinds))
    }

    /// Returns whether the role's limit alone prevents every agent from serving any of its frameworks.
    pub(super) fn is_at_limit(&self, index: usize) -> bool {
        self.ledger.quota_of(index).is_some_and(|(top, quota)| {
            self.is_exhausted(index, self.ledger.node(index), &quota.below_limit(&top.consumed()))
        })
    }

    fn apply_grant(&mut self, supply: &mut AgentSupply<'_>, grant: &Grant) {
        let counted = supply::charged_amounts(&grant.resources, &self.allocator.kinds, &supply.agent.id);
        self.ledger.to_mut().charge(grant.position, &counted, 1);
        self.headroom = self.headroom.minus(&counted.unreserved);
        // Shared resources stay available, as they do while the offer is outstanding, because a slice may end here.
        supply.remaining = supply.remaining.less(&grant.resources);
    }
}

impl Agent {
    /// Returns the agent properties that constraints can select.
    fn properties(&self) -> constraints::AgentProperties<'_> {
        let hostname = self.hostname.as_str();
        let domain = self.domain.as_ref();
        constraints::AgentProperties { hostname, domain, attributes: &self.attributes }
    }

    fn is_remote(&self, local_region: Option<&str>) -> bool {
        let Some(local_region) = local_region else { return false };
        let fault = self.domain.as_ref().and_then(|domain| domain.fault_domain.as_ref());
        fault.and_then(|fault| fault.region.as_ref()).is_some_and(|region| region.name() != local_region)
    }
}
