//! Upkeep of reservations between launches: compares each with its agent's offers, and closes the difference.
//!
//! It runs before any job is placed, so an owner gets its resources ahead of all other jobs of the scheduler.

use std::collections::BTreeMap;

use tepui_proto::placement::parse_stand_in_ports;
use tepui_proto::resources::Resources;

use super::need::Need;
use super::owner::{Misfit, Owner, filter_reserved, reserve};
use super::planner::find_unmet_constraint;
use crate::calls;
use crate::context::{Context, Deadlines};
use crate::job::Job;
use crate::offers::{AgentOffer, OfferPool};
use crate::spec::TaskTemplate;
use crate::storage::records::{PinRecord, RecordId, TaskRecord};
use crate::volumes::{destroy_volumes, grow_volumes, measure_volumes};

/// A reservation that offers lack for this long does not exist. Until then, another framework may have an offer of it.
const MISSING_TIMEOUT_MS: u64 = 5_000;
/// How long an owner without a task waits for room for a version on trial, before that is rolled back.
const MISFIT_TIMEOUT_MS: u64 = 5_000;
const RETRY_DELAY_MS: u64 = 5_000;

/// Why an owner needs to see offers from its agent.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Chore {
    /// It has no task, so it may have to reserve resources or to grow its volumes.
    Prepare,
    /// It holds more than it keeps.
    Release,
    /// It has never run, and cannot start on its agent. It gives up its empty volumes to try another.
    Leave,
}

/// How much of an agent's free resources an offer shows.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OfferScope<'a> {
    Ordinary,
    /// Only what this demand has asked for.
    Directed(&'a str),
}

impl Owner {
    /// Corrects the record by an offer. Returns the spare resources, unless some that should be offered are not.
    /// Only an offer that `is_complete` is evidence of their absence.
    pub(super) fn observe(
        &mut self,
        task: Option<&TaskRecord>,
        offer: &AgentOffer,
        is_complete: bool,
        now_ms: u64,
    ) -> Option<Resources> {
        let offered = filter_reserved(&offer.free, &self.record.volume_id);
        // What a task used may be offered before its end is reported, so more than is recorded proves nothing then.
        if task.is_none() {
            self.record.held += &offered.saturating_sub(&self.record.held);
        }

        let absent = self.spare(task).saturating_sub(&offered);
        if !is_complete {
            return absent.is_empty().then(|| self.spare(task));
        }

        let unexplained = absent.saturating_sub(&std::mem::take(&mut self.doubtful));
        let is_overdue =
            self.missing_since_ms.is_some_and(|since_ms| since_ms + MISSING_TIMEOUT_MS <= now_ms);
        let awaited = if is_overdue { Resources::new() } else { unexplained };
        self.record.held = self.record.held.saturating_sub(&absent.saturating_sub(&awaited));

        self.missing_since_ms =
            if awaited.is_empty() { None } else { self.missing_since_ms.or(Some(now_ms)) };
        awaited.is_empty().then(|| self.spare(task))
    }

    /// Returns the spare resources beyond `kept`.
    fn find_surplus(&self, task: Option<&TaskRecord>, mut kept: Need) -> Resources {
        kept.take(&self.used_by(task));
        let spare = self.spare(task);
        spare.saturating_sub(&kept.take(&spare))
    }

    fn release(&mut self, surplus: &Resources, offer: &mut AgentOffer, now_ms: u64) {
        if surplus.is_empty() || now_ms < self.retry_at_ms {
            return;
        }
        offer.free = offer.free.saturating_sub(surplus);
        offer.operations.push(calls::unreserve(surplus.to_proto()));
        self.doubtful += surplus;
        self.retry_at_ms = now_ms + RETRY_DELAY_MS;
    }

    /// Reserves all that `lacking` is, or nothing. Returns whether that takes an operation.
    pub(super) fn acquire(
        &mut self,
        context: &mut Context,
        task: &TaskTemplate,
        lacking: &Need,
        offer: &mut AgentOffer,
    ) -> Result<bool, String> {
        let selection = lacking.select(task, &offer.free, context.next_port)?;
        if let Some((_, port)) = selection.new_ports.last() {
            context.next_port = port.wrapping_add(1);
        }

        let operations = reserve(&mut self.record, &context.config, &selection, &mut offer.free);
        let has_reserved = !operations.is_empty();
        offer.operations.extend(operations);
        Ok(has_reserved)
    }

    /// Grows the volumes with reserved disk, if they are offered and smaller than the task's.
    fn grow(&mut self, task: &TaskTemplate, offer: &mut AgentOffer, now_ms: u64) {
        if now_ms < self.retry_at_ms {
            return;
        }

        let record = &mut self.record;
        let added =
            grow_volumes(offer, &task.persistent_volumes, &record.volume_id, &mut record.volume_sizes_mb);
        if !added.is_empty() {
            record.held = record.held.saturating_sub(&added);
            self.retry_at_ms = now_ms + RETRY_DELAY_MS;
        }
    }

    /// Notes that the masters may have refused the stand-ins.
    pub(super) fn doubt_stand_ins(&mut self) {
        self.doubtful += &self.record.held.filter(|identity| !parse_stand_in_ports(identity).is_empty());
    }

    /// Returns when to look at a new offer even if the agent has not changed.
    fn next_look_ms(&self, now_ms: u64) -> Option<u64> {
        let overdue_ms = self.missing_since_ms.map(|since_ms| since_ms + MISSING_TIMEOUT_MS);
        let misfit_ms = self.misfit.as_ref().map(|misfit| misfit.since_ms + MISFIT_TIMEOUT_MS);
        [overdue_ms, misfit_ms, Some(self.retry_at_ms)]
            .into_iter()
            .flatten()
            .filter(|at_ms| *at_ms > now_ms)
            .min()
    }
}

impl Job {
    /// Determines which owners need offers. Returns whether offers that were declined may now be of use to one.
    pub(super) fn update_chores(&mut self, context: &Context, deadlines: &mut Deadlines) -> bool {
        if self.placement.owners.is_empty() {
            self.placement.chores.clear();
            return false;
        }

        let desired = self.desired_indexes();
        let tasks = self.index_tasks();
        let mut chores = BTreeMap::new();
        for (index, owner) in &self.placement.owners {
            let task = tasks.get(index).copied();
            let chore = if self.placement.inquiries.contains_key(index) {
                // The inquiry looks at the offers, each of which may be observed only once.
                None
            } else if !desired.contains(index) {
                (!owner.spare(task).is_empty()).then_some(Chore::Release)
            } else if task.is_some() {
                let has_spare = !owner.spare(task).is_empty();
                (has_spare && !owner.find_surplus(task, self.find_kept(owner)).is_empty())
                    .then_some(Chore::Release)
            } else if self.should_leave(*index, owner) {
                Some(Chore::Leave)
            } else {
                Some(Chore::Prepare)
            };
            if let Some(chore) = chore {
                chores.insert(*index, chore);
            }
        }

        let state = &mut self.placement;
        let is_new = chores.iter().any(|(index, chore)| state.chores.get(index) != Some(chore));
        state.chores = chores;

        let is_due = state.next_look_ms.is_some_and(|at_ms| at_ms <= context.now_ms);
        let is_active = |index: &u32| state.chores.contains_key(index) || state.inquiries.contains_key(index);
        let active = state.owners.iter().filter(|(index, _)| is_active(index));
        let next_look_ms = active.filter_map(|(_, owner)| owner.next_look_ms(context.now_ms)).min();
        state.next_look_ms = next_look_ms;
        if let Some(at_ms) = next_look_ms {
            deadlines.add(at_ms);
        }
        is_new || is_due
    }

    fn should_leave(&self, index: u32, owner: &Owner) -> bool {
        let is_stuck = |pin: &PinRecord| !pin.created && self.placement.refusals.contains_key(&pin.agent);
        !owner.record.may_have_data && self.pins.get(&index).is_some_and(is_stuck)
    }

    /// Does the chores for which there is an offer.
    pub(super) fn do_chores(&mut self, context: &mut Context, pool: &mut OfferPool, scope: OfferScope<'_>) {
        for (index, chore) in self.placement.chores.clone() {
            let Some(offer) = self.pins.get(&index).and_then(|pin| pool.agents.get_mut(&pin.agent)) else {
                continue;
            };
            let Some(mut owner) = self.placement.owners.remove(&index) else { continue };

            let before = owner.record.clone();
            let is_gone = match scope {
                OfferScope::Ordinary => self.do_chore(context, index, chore, &mut owner, offer),
                // The offer may hold what a task has just left that ran without a reservation.
                OfferScope::Directed(name) if chore == Chore::Prepare => {
                    let is_meant = owner.record.held.is_empty() || name == self.name_instance_demand(index);
                    if is_meant && let Some(spare) = owner.observe(None, offer, false, context.now_ms) {
                        self.prepare(context, index, &mut owner, &spare, offer);
                    }
                    false
                }
                OfferScope::Directed(_) => false,
            };

            let has_changed = owner.record != before;
            let misfit = owner.misfit.take_if(|misfit| misfit.since_ms + MISFIT_TIMEOUT_MS <= context.now_ms);
            self.placement.owners.insert(index, owner);
            if has_changed {
                self.unsaved.insert(RecordId::Reservation { index });
                self.publish_fixed_ports(context);
            }
            if is_gone {
                self.set_pin(index, None);
                self.demand.renewed = true;
            }

            // The rollout's own deadline is minutes away, and does not run for an instance that was evicted.
            let is_on_trial = self.record.failed_version.is_none()
                && self.record.stable_version != Some(self.record.version);
            if let Some(misfit) = misfit
                && misfit.version == self.record.version
                && chore == Chore::Prepare
                && is_on_trial
            {
                self.fail_rollout(context.now_ms, &misfit.reason);
            }
        }
    }

    /// Returns whether the owner has left its agent.
    fn do_chore(
        &self,
        context: &mut Context,
        index: u32,
        chore: Chore,
        owner: &mut Owner,
        offer: &mut AgentOffer,
    ) -> bool {
        let now_ms = context.now_ms;
        let task = self.tasks.values().map(|task| &task.record).find(|task| task.index == index);
        // Without the volumes, a task that was given up may still run, or another framework may have the offer.
        let is_created = self.pins.get(&index).is_some_and(|pin| pin.created);
        let has_volumes = measure_volumes(&offer.free, &owner.record.volume_id, 1).is_some();
        let is_complete = task.is_some() || has_volumes || !is_created;
        let Some(spare) = owner.observe(task, offer, is_complete, now_ms) else { return false };

        match chore {
            Chore::Prepare if task.is_none() => self.prepare(context, index, owner, &spare, offer),
            Chore::Prepare => {}
            Chore::Release => {
                let is_desired = self.desired_indexes().contains(&index);
                let kept = if is_desired { self.find_kept(owner) } else { Need::default() };
                owner.release(&owner.find_surplus(task, kept), offer, now_ms);
            }
            Chore::Leave => {
                owner.doubtful += &spare;
                return destroy_volumes(offer, &owner.record.volume_id).is_empty();
            }
        }
        false
    }

    /// Makes the place of an owner without a task fit the current version.
    fn prepare(
        &self,
        context: &mut Context,
        index: u32,
        owner: &mut Owner,
        spare: &Resources,
        offer: &mut AgentOffer,
    ) {
        let spec = self.spec_to_start(index);
        let task = &spec.task;
        let Some(pin) = self.pins.get(&index) else { return };
        // A first launch reserves everything together with the volumes.
        let count = task.persistent_volumes.len();
        let Some(sizes_mb) = measure_volumes(&offer.free, &owner.record.volume_id, count) else { return };
        owner.record.volume_sizes_mb = sizes_mb;

        let mut lacking = owner.need(task);
        lacking.take(spare);
        let ports = task.fixed_ports.values().copied();
        let result = find_unmet_constraint(spec, &offer.host, &offer.attributes)
            .map_or(Ok(()), Err)
            .and_then(|()| self.check_fixed_ports(context, ports, &pin.agent, &pin.host, Some(index)))
            .and_then(|()| owner.acquire(context, task, &lacking, offer));

        let version = self.record.version;
        let earlier = owner.misfit.take().filter(|misfit| misfit.version == version);
        let since_ms = earlier.map_or(context.now_ms, |misfit| misfit.since_ms);
        match result {
            Ok(_) => owner.grow(task, offer, context.now_ms),
            Err(obstacle) if self.would_rollback_fit(owner, spare, offer) => {
                let reason =
                    format!("instance {index} is down, and cannot start on {}: {obstacle}", pin.host);
                owner.misfit = Some(Misfit { version, since_ms, reason });
            }
            Err(_) => {}
        }
    }

    /// Returns whether the current version is on trial, and the stable one could start from this offer.
    fn would_rollback_fit(&self, owner: &Owner, spare: &Resources, offer: &AgentOffer) -> bool {
        let Some(stable) = self.record.stable_version else { return false };
        let spec = &self.specs[&stable];
        let mut lacking = owner.need(&spec.task);
        lacking.take(spare);

        stable != self.record.version
            && self.record.failed_version.is_none()
            && find_unmet_constraint(spec, &offer.host, &offer.attributes).is_none()
            && lacking.select(&spec.task, &offer.free, 0).is_ok()
    }
}
