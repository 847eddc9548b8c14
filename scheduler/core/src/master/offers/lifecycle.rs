//! Offer life cycle: creates offers from the allocator's plan, and handles their acceptance, decline, expiry and
//! rescission.
//!
//! Offers are leader-local and never written to the log. Each has a timeout.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;
use tepui_proto::resources::{ReservationFormat, Resources};
use tepui_proto::v1;
use tepui_proto::v1::framework_info::capability::Type as Capability;
use tepui_proto::v1::scheduler::{Event, call, event};

use crate::allocator::{Allocation, refuse_ms};
use crate::ids::{AgentId, ExecutorId, FrameworkId, OfferId};
use crate::master::core::Master;
use crate::master::effect::LocalChange;
use crate::master::queue::{DIRECTED_OFFER_TIMEOUT_MS, DirectedOffer};
use crate::master::tasks::reconcile::AGENT_PRIORITY_DELAY_MS;
use crate::master::timers::Timer;

/// Allocator work budget per turn, to keep turns short. One unit takes about 50 nanoseconds.
const ALLOCATION_BUDGET: usize = 60_000;
/// An early allocation waits one millisecond for this many agents, so that a large cluster still shares one allocation
/// among many tasks.
const AGENTS_PER_EARLY_DELAY_MS: u64 = 50;
/// Maximum protobuf size of an OFFERS event. The JSON form is several times larger, and some clients reject records
/// over 4 MiB.
const MAX_EVENT_BYTES: usize = 512 * 1024;
/// Maximum duration of a decline filter.
const MAX_REFUSE_SECONDS: f64 = 365.0 * 24.0 * 3600.0;

/// Error for a call whose offers cannot be accepted together.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OfferError {
    #[error("no offers are named")]
    NoOffers,
    #[error("offer {0} is named twice")]
    NamedTwice(OfferId),
    #[error("offer {0} is no longer valid")]
    NotOutstanding(OfferId),
    #[error("offer {0} belongs to another framework")]
    OtherFramework(OfferId),
    #[error("the offers are of different agents")]
    DifferentAgents,
    #[error("the offers are for different roles")]
    DifferentRoles,
}

/// An outstanding offer.
#[derive(Clone, Debug)]
pub(crate) struct OutstandingOffer {
    pub(crate) offer: Arc<v1::Offer>,
    pub(crate) framework: FrameworkId,
    pub(crate) agent: AgentId,
    pub(crate) role: Arc<str>,
    /// The offered resources, without allocation info.
    pub(crate) resources: Resources,
    /// Cluster time at which it was made.
    pub(crate) made_ms: u64,
    /// Set if the queue made it for a demand.
    pub(crate) directed: Option<Arc<DirectedOffer>>,
}

/// Table of outstanding offers.
#[derive(Debug, Default)]
pub(crate) struct OfferTable {
    next_id: u64,
    offers: BTreeMap<OfferId, OutstandingOffer>,
    by_framework: BTreeMap<FrameworkId, BTreeSet<OfferId>>,
    by_agent: BTreeMap<AgentId, BTreeSet<OfferId>>,
    directed: BTreeSet<OfferId>,
    counts: BTreeMap<(FrameworkId, Arc<str>), OfferCounts>,
}

/// Offer counters for one framework and role in this leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct OfferCounts {
    pub(crate) made: u64,
    pub(crate) accepted: u64,
    pub(crate) declined: u64,
    pub(crate) rescinded: u64,
}

impl OfferTable {
    pub(crate) fn get(&self, id: &OfferId) -> Option<&OutstandingOffer> {
        self.offers.get(id)
    }

    pub(crate) fn on_agent<'a>(&'a self, agent: &AgentId) -> impl Iterator<Item = &'a OutstandingOffer> {
        self.by_agent.get(agent).into_iter().flatten().filter_map(|id| self.offers.get(id))
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (&OfferId, &OutstandingOffer)> {
        self.offers.iter()
    }

    /// Returns the offers that the queue has made for demands.
    pub(crate) fn directed(&self) -> impl Iterator<Item = &OutstandingOffer> {
        self.directed.iter().filter_map(|id| self.offers.get(id))
    }

    pub(crate) fn counts(&self, framework: &FrameworkId, role: &str) -> OfferCounts {
        self.counts.get(&(framework.clone(), Arc::from(role))).copied().unwrap_or_default()
    }

    fn update_counts(
        &mut self,
        framework: &FrameworkId,
        role: &Arc<str>,
        count: impl FnOnce(&mut OfferCounts),
    ) {
        count(self.counts.entry((framework.clone(), role.clone())).or_default());
    }

    /// Drops the counters of a removed framework.
    pub(crate) fn remove_counts(&mut self, framework: &FrameworkId) {
        self.counts.retain(|(known, _), _| known != framework);
    }

    /// Returns the number of outstanding offers to a framework in a role.
    pub(crate) fn outstanding(&self, framework: &FrameworkId, role: &str) -> usize {
        let ids = self.by_framework.get(framework).into_iter().flatten();
        ids.filter(|id| self.offers.get(*id).is_some_and(|offered| *offered.role == *role)).count()
    }

    fn of_framework(&self, id: &FrameworkId) -> Vec<OfferId> {
        self.by_framework.get(id).into_iter().flatten().cloned().collect()
    }

    pub(crate) fn of_agent(&self, id: &AgentId) -> Vec<OfferId> {
        self.by_agent.get(id).into_iter().flatten().cloned().collect()
    }

    fn insert(&mut self, id: OfferId, offered: OutstandingOffer) {
        self.by_framework.entry(offered.framework.clone()).or_default().insert(id.clone());
        self.by_agent.entry(offered.agent.clone()).or_default().insert(id.clone());
        if offered.directed.is_some() {
            self.directed.insert(id.clone());
        }
        self.offers.insert(id, offered);
    }

    fn remove(&mut self, id: &OfferId) -> Option<OutstandingOffer> {
        let offered = self.offers.remove(id)?;
        remove_from_index(&mut self.by_framework, &offered.framework, id);
        remove_from_index(&mut self.by_agent, &offered.agent, id);
        self.directed.remove(id);
        Some(offered)
    }
}

fn remove_from_index<K: Ord>(index: &mut BTreeMap<K, BTreeSet<OfferId>>, key: &K, id: &OfferId) {
    if let Some(ids) = index.get_mut(key) {
        ids.remove(id);
        if ids.is_empty() {
            index.remove(key);
        }
    }
}

impl Master {
    /// Schedules an allocation if there is anything to allocate.
    pub(crate) fn arm_allocation(&mut self) {
        self.sync_driver_demands();

        if self.is_catching_up() {
            return;
        }
        if !self.quota_recovered {
            if self.is_recovering_quota() {
                return;
            }
            self.quota_recovered = true;
        }

        if self.allocator.has_headroom_grown() {
            self.arm_filters();
        }
        if !self.allocation_armed && (self.allocator.has_work() || self.arm_queue()) {
            self.allocation_armed = true;
            self.record_allocation_request();
            self.timers.arm(self.now.cluster_ms + self.config.allocation_delay_ms, Timer::Allocation);
        }
    }

    /// Schedules an early allocation after a task of this framework has exited by itself. A framework that states
    /// demands is likely to have the next task waiting, and the allocation delay can be longer than that task.
    ///
    /// This only changes when the allocator runs. The resources go to whichever framework is first in its order.
    pub(crate) fn arm_early_allocation(&mut self, framework: &FrameworkId) {
        let delay_ms = self.agents.len() as u64 / AGENTS_PER_EARLY_DELAY_MS;
        if self.queue.is_requester(framework)
            && delay_ms < self.config.allocation_delay_ms
            && !self.timers.is_armed(&Timer::EarlyAllocation)
        {
            self.timers.arm(self.now.cluster_ms + delay_ms, Timer::EarlyAllocation);
        }
    }

    pub(crate) fn sync_driver_demands(&mut self) {
        let demands = self.supervisor.demands(&self.registry, self.now);
        self.set_driver_demands(&demands);
        self.allocator.set_demands(demands);
    }

    /// Runs the scheduled allocation, one slice per turn.
    pub(crate) fn allocate(&mut self) {
        self.allocation_armed = false;
        if self.is_recovering_quota() || self.is_catching_up() {
            return;
        }
        if self.agents_have_priority() {
            // Not the configured delay: with a zero delay every turn would retry, and a long one would make offers
            // late.
            self.allocation_armed = true;
            self.timers.arm(self.now.cluster_ms + AGENT_PRIORITY_DELAY_MS, Timer::Allocation);
            return;
        }

        let has_more = self.allocate_slice();
        if has_more {
            // Continue immediately, but in a separate turn.
            self.allocation_armed = true;
            self.timers.arm(self.now.cluster_ms + 1, Timer::Allocation);
        }
    }

    /// Runs one slice ahead of the scheduled allocation, which does whatever remains.
    pub(crate) fn allocate_early(&mut self) {
        if !self.is_recovering_quota() && !self.is_catching_up() && !self.agents_have_priority() {
            self.allocate_slice();
        }
    }

    /// Lets the queue claim resources, plans one slice of the rest, and hands out both. Returns whether agents remain.
    fn allocate_slice(&mut self) -> bool {
        self.sync_usage();
        // A driver may have released its held resources in this turn in order to demand them.
        self.sync_driver_demands();
        self.plan_queue();
        self.deliver_urgent_claims();
        let plan = self.allocator.plan(self.now.cluster_ms, ALLOCATION_BUDGET);
        self.record_allocation_slice(plan.has_more);

        let mut sent: BTreeMap<FrameworkId, Vec<v1::Offer>> = BTreeMap::new();
        for allocation in plan.allocations {
            self.usage.record_allocation(&allocation);
            if let Some(driver) = &allocation.driver {
                let agent = allocation.agent.clone();
                let resources = allocation.resources.clone();
                self.with_supervisor(|supervisor, cx| supervisor.place(cx, driver, &agent, &resources));
            } else if let Some(offer) = self.make_offer(&allocation, None) {
                sent.entry(allocation.framework).or_default().push(offer);
            }
        }

        for (framework, offers) in sent {
            self.send_offers(&framework, offers);
        }
        self.deliver_claims(!plan.has_more);
        plan.has_more
    }

    pub(crate) fn make_offer(
        &mut self,
        allocation: &Allocation,
        directed: Option<DirectedOffer>,
    ) -> Option<v1::Offer> {
        self.framework_stream(&allocation.framework)?;
        let framework = self.registry.frameworks.get(&allocation.framework)?.clone();
        let agent = self.registry.agents.get(&allocation.agent)?.clone();
        let info = agent.info.as_ref()?;

        let id = self.next_offer_id();
        let allocated = allocation.resources.allocate(&allocation.role);
        let offer = v1::Offer {
            id: Some(id.to_proto()),
            framework_id: Some(allocation.framework.to_proto()),
            agent_id: Some(allocation.agent.to_proto()),
            hostname: info.hostname.clone(),
            resources: allocated.to_proto_in(ReservationFormat::Stack),
            executor_ids: self.executors_on(&allocation.framework, &allocation.agent),
            attributes: info.attributes.clone(),
            url: Some(crate::master::view::agent_url(&agent)),
            allocation_info: Some(v1::resource::AllocationInfo { role: Some(allocation.role.to_string()) }),
            domain: info.domain.clone(),
            tepui_demand: directed.as_ref().and_then(DirectedOffer::name),
            unavailability: self.registry.machine_of(&agent).map(|machine| machine.unavailability),
        };

        // Operators see the full offer. The framework gets the form that its capabilities support.
        let mut for_framework = offer.clone();
        let multi_role = framework.has_capability(Capability::MultiRole);
        let refinement = framework.has_capability(Capability::ReservationRefinement);
        if !multi_role {
            for_framework.allocation_info = None;
        }
        if !multi_role || !refinement {
            let list = if multi_role { &allocated } else { &allocation.resources };
            let format = if refinement { ReservationFormat::Stack } else { ReservationFormat::Single };
            for_framework.resources = list.to_proto_in(format);
        }

        let mut timeout_ms = self.config.offer_timeout_ms;
        if directed.is_some() {
            timeout_ms = timeout_ms.min(DIRECTED_OFFER_TIMEOUT_MS);
        }

        let offered = OutstandingOffer {
            offer: Arc::new(offer),
            framework: allocation.framework.clone(),
            agent: allocation.agent.clone(),
            role: allocation.role.clone(),
            resources: allocation.resources.clone(),
            made_ms: self.now.cluster_ms,
            directed: directed.map(Arc::new),
        };
        self.view.offers.insert(id.clone(), offered.offer.clone());
        self.usage.mark_dirty(&offered.agent);
        self.notify_changed(LocalChange::Agent(offered.agent.clone()));
        self.notify_changed(LocalChange::Framework(offered.framework.clone()));
        self.offers.update_counts(&offered.framework, &offered.role, |counts| counts.made += 1);
        self.offers.insert(id.clone(), offered);

        let at_ms = self.now.cluster_ms.saturating_add(timeout_ms);
        self.timers.arm(at_ms, Timer::OfferExpiry(id));
        Some(for_framework)
    }

    /// Returns a new offer ID. Offers and inverse offers share one sequence.
    pub(crate) fn next_offer_id(&mut self) -> OfferId {
        let id = OfferId::from(format!("{}-O{}", self.identity.master_id, self.offers.next_id));
        self.offers.next_id += 1;
        id
    }

    /// Returns a framework's custom executors on an agent. Includes those whose launch is not committed yet, because
    /// the offer already excludes their resources.
    fn executors_on(&self, framework: &FrameworkId, agent: &AgentId) -> Vec<v1::ExecutorId> {
        let running = self.registry.executors_on(agent).filter(|(key, _)| key.framework == *framework);
        let pending = self.proposals.launches_on(agent).filter(|launch| launch.framework == *framework);
        let all: BTreeSet<&ExecutorId> = running
            .map(|(key, _)| &key.executor)
            .chain(pending.flat_map(|launch| &launch.new_executors))
            .collect();
        all.into_iter().map(ExecutorId::to_proto).collect()
    }

    pub(crate) fn send_offers(&mut self, framework: &FrameworkId, offers: Vec<v1::Offer>) {
        let Some(connection) = self.framework_stream(framework) else { return };

        let mut part = Vec::new();
        let mut bytes = 0;
        for offer in offers {
            let size = offer.encoded_len();
            if bytes + size > MAX_EVENT_BYTES && !part.is_empty() {
                self.send_to_framework(connection, offers_event(std::mem::take(&mut part)));
                bytes = 0;
            }
            bytes += size;
            part.push(offer);
        }

        self.send_to_framework(connection, offers_event(part));
    }

    pub(crate) fn on_decline(&mut self, id: &FrameworkId, decline: call::Decline) {
        for offer in &decline.offer_ids {
            let offer = OfferId::from(offer);
            if self.offers.get(&offer).is_some_and(|offered| offered.framework == *id)
                && let Some(offered) = self.take_offer(&offer)
            {
                self.offers.update_counts(id, &offered.role, |counts| counts.declined += 1);
                self.queue.on_offer_unused(&offered, self.now.cluster_ms);
                self.add_decline_filter(
                    id,
                    &offered.role,
                    &offered.agent,
                    &offered.resources,
                    decline.filters.as_ref(),
                );
            } else {
                self.warn(format!(
                    "'decline.offer_ids' names '{offer}', which is not an outstanding offer to this framework"
                ));
            }
        }
    }

    /// Installs a decline filter for these resources.
    pub(crate) fn add_decline_filter(
        &mut self,
        framework: &FrameworkId,
        role: &str,
        agent: &AgentId,
        declined: &Resources,
        filters: Option<&v1::Filters>,
    ) {
        let seconds = filters.and_then(|filters| filters.refuse_seconds);
        if let Some(reason) = seconds.and_then(refuse_seconds_warning) {
            self.warn(format!("'filters.refuse_seconds' {reason}"));
        }

        let ms = refuse_ms(seconds, self.config.allocation_interval_ms);
        if ms > 0 && !declined.is_empty() {
            let until_ms = self.now.cluster_ms.saturating_add(ms);
            self.allocator.add_decline_filter(framework, role, agent, declined, until_ms);
            self.arm_filters();
        }
    }

    pub(crate) fn expire_filters(&mut self) {
        self.allocator.expire(self.now.cluster_ms);
        self.arm_filters();
    }

    fn arm_filters(&mut self) {
        if let Some(at_ms) = self.allocator.next_deadline() {
            self.timers.arm(at_ms.max(self.now.cluster_ms + 1), Timer::FilterExpiry);
        }
    }

    pub(crate) fn expire_offer(&mut self, id: &OfferId) {
        if let Some(offered) = self.offers.get(id) {
            self.queue.on_offer_unused(offered, self.now.cluster_ms);
        }
        self.rescind(id);
    }

    /// Removes an offer from the table. Its resources become free at the end of the turn, unless something else holds
    /// them by then.
    pub(crate) fn take_offer(&mut self, id: &OfferId) -> Option<OutstandingOffer> {
        let offered = self.offers.remove(id)?;
        if offered.directed.is_some() {
            self.queue.mark_changed();
        }

        self.view.offers.remove(id);
        self.timers.cancel(&Timer::OfferExpiry(id.clone()));
        self.usage.mark_dirty(&offered.agent);
        self.notify_changed(LocalChange::Agent(offered.agent.clone()));
        self.notify_changed(LocalChange::Framework(offered.framework.clone()));
        Some(offered)
    }

    /// Removes an offer and sends RESCIND to its framework.
    pub(crate) fn rescind(&mut self, id: &OfferId) {
        let Some(offered) = self.take_offer(id) else { return };
        self.offers.update_counts(&offered.framework, &offered.role, |counts| counts.rescinded += 1);
        if let Some(connection) = self.framework_stream(&offered.framework) {
            self.send_to_framework(
                connection,
                Event {
                    r#type: Some(event::Type::Rescind as i32),
                    rescind: Some(event::Rescind { offer_id: Some(id.to_proto()) }),
                    ..Default::default()
                },
            );
        }
    }

    /// Rescinds all offers of an agent.
    pub(crate) fn rescind_offers_on(&mut self, agent: &AgentId) {
        for id in self.offers.of_agent(agent) {
            self.rescind(&id);
        }
    }

    /// Removes all offers to a disconnected framework, without sending RESCIND.
    pub(crate) fn remove_offers_to(&mut self, framework: &FrameworkId) {
        for id in self.offers.of_framework(framework) {
            self.take_offer(&id);
        }
    }

    /// Rescinds the offers for roles that the framework has left.
    pub(crate) fn rescind_offers_of_removed_roles(&mut self, framework: &FrameworkId) {
        let Some(record) = self.registry.frameworks.get(framework) else { return };
        let roles = record.roles();
        for id in self.offers.of_framework(framework) {
            if self.offers.get(&id).is_some_and(|offered| !roles.iter().any(|role| **role == *offered.role)) {
                self.rescind(&id);
            }
        }
    }

    /// Removes the framework's offers that a call names. Returns them if all are valid, and the reason otherwise.
    pub(crate) fn take_offers(
        &mut self,
        framework: &FrameworkId,
        offer_ids: &[v1::OfferId],
    ) -> Result<Vec<OutstandingOffer>, OfferError> {
        let ids: Vec<OfferId> = offer_ids.iter().map(OfferId::from).collect();
        let result = self.validate_offers(framework, &ids);

        // The framework's offers are used up even if the call is invalid.
        let mut taken = Vec::new();
        for id in &ids {
            if self.offers.get(id).is_some_and(|offered| offered.framework == *framework) {
                taken.extend(self.take_offer(id));
            }
        }

        result?;

        for offered in &taken {
            self.offers.update_counts(framework, &offered.role, |counts| counts.accepted += 1);
        }
        Ok(taken)
    }

    fn validate_offers(&self, framework: &FrameworkId, offer_ids: &[OfferId]) -> Result<(), OfferError> {
        let mut seen = BTreeSet::new();
        let mut first: Option<&OutstandingOffer> = None;
        for id in offer_ids {
            if !seen.insert(id) {
                return Err(OfferError::NamedTwice(id.clone()));
            }
            let offered = self.offers.get(id).ok_or_else(|| OfferError::NotOutstanding(id.clone()))?;
            if offered.framework != *framework {
                return Err(OfferError::OtherFramework(id.clone()));
            }

            if let Some(first) = first {
                if first.agent != offered.agent {
                    return Err(OfferError::DifferentAgents);
                }
                if first.role != offered.role {
                    return Err(OfferError::DifferentRoles);
                }
            }
            first = Some(offered);
        }

        if first.is_none() { Err(OfferError::NoOffers) } else { Ok(()) }
    }
}

/// Returns a warning if `refuse_seconds` is invalid or above the maximum.
fn refuse_seconds_warning(refuse_seconds: f64) -> Option<String> {
    if refuse_seconds.is_nan() || refuse_seconds < 0.0 {
        Some(format!("is {refuse_seconds}: the default is used"))
    } else if refuse_seconds > MAX_REFUSE_SECONDS {
        Some(format!("is {refuse_seconds}: 365 days are used"))
    } else {
        None
    }
}

fn offers_event(offers: Vec<v1::Offer>) -> Event {
    Event {
        r#type: Some(event::Type::Offers as i32),
        offers: Some(event::Offers { offers }),
        ..Default::default()
    }
}
