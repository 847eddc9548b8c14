//! Watching jobs: those that need to see offers although no task of theirs may be waiting, for the upkeep of
//! reservations or for an inquiry. They see each offer before the queue does.

use std::collections::BTreeSet;

use super::upkeep::OfferScope;
use crate::context::{Context, Deadlines, JobName};
use crate::job::Job;
use crate::offers::OfferPool;
use crate::scheduler::JobScheduler;

/// The watching jobs, and what their changes mean for the scheduler.
#[derive(Default)]
pub(crate) struct Watch {
    pub(crate) jobs: BTreeSet<JobName>,
    needs_offers: bool,
    are_demands_stale: bool,
}

impl Job {
    /// Records whether the job watches offers, and whether it needs fresh ones.
    pub(super) fn update_watch(&mut self, context: &mut Context, deadlines: &mut Deadlines) {
        let had_inquiries = !self.placement.inquiries.is_empty();
        self.close_inquiries();
        let has_new_chore = self.update_chores(context, deadlines);

        let state = &mut self.placement;
        let needs_offers = std::mem::take(&mut state.needs_offers) || has_new_chore || self.demand.renewed;
        context.watch.are_demands_stale |= had_inquiries;
        if state.chores.is_empty() && state.inquiries.is_empty() && !self.transfers.wants_offers() {
            context.watch.jobs.remove(&self.name);
            return;
        }

        context.watch.jobs.insert(self.name.clone());
        if needs_offers {
            state.seen_generation = 0;
            context.watch.needs_offers = true;
        }
    }

    pub(crate) fn has_inquiries(&self) -> bool {
        !self.placement.inquiries.is_empty()
    }

    /// Returns whether any offer was from an agent of interest.
    fn review(&mut self, context: &mut Context, pool: &mut OfferPool, scope: OfferScope<'_>) -> bool {
        let seen = match scope {
            OfferScope::Ordinary => std::mem::replace(&mut self.placement.seen_generation, pool.generation),
            OfferScope::Directed(_) => 0,
        };
        let has_transfers =
            scope == OfferScope::Ordinary && seen != pool.generation && self.transfers.wants_offers();
        if has_transfers {
            self.destroy_obsolete(context.now_ms, pool);
            self.prepare_targets(context, pool);
        }

        let is_new = |agent: &String| pool.agents.get(agent).is_some_and(|offer| offer.generation > seen);
        let pins = self.pins.values().map(|pin| &pin.agent);
        if seen == pool.generation
            || !pins.chain(self.tasks.values().map(|task| &task.record.agent)).any(is_new)
        {
            return has_transfers;
        }

        self.do_chores(context, pool, scope);
        self.review_inquiries(context, pool, scope);
        true
    }
}

impl JobScheduler {
    /// Shows the ordinary offers to the watching jobs. Returns whether they may have added operations.
    pub(crate) fn review_offers(&mut self) -> bool {
        if self.context.watch.jobs.is_empty() || self.pool.agents.is_empty() {
            return false;
        }

        let mut pool = std::mem::take(&mut self.pool);
        let has_reviewed = self.review_pool(&mut pool, OfferScope::Ordinary);
        self.pool = pool;
        has_reviewed
    }

    pub(crate) fn review_pool(&mut self, pool: &mut OfferPool, scope: OfferScope<'_>) -> bool {
        let mut has_reviewed = false;
        for name in self.context.watch.jobs.clone() {
            if let Some(job) = self.jobs.get_mut(&name)
                && job.review(&mut self.context, pool, scope)
            {
                self.changed.insert(name);
                has_reviewed = true;
            }
        }
        has_reviewed
    }

    /// Passes on what watching jobs and freed fixed ports mean for offers and demands.
    pub(crate) fn renew_watched_offers(&mut self) {
        let mut needs_offers = std::mem::take(&mut self.context.watch.needs_offers);
        if std::mem::take(&mut self.context.watch.are_demands_stale) {
            self.stated.mark_stale();
        }

        if std::mem::take(&mut self.context.fixed_ports.has_released) {
            for (.., name) in &self.queue {
                let Some(job) = self.jobs.get_mut(name) else { continue };
                if !job.specs[&job.version_to_place()].task.fixed_ports.is_empty() {
                    job.demand.seen_generation = 0;
                    self.needs_placement = true;
                    self.stated.mark_stale();
                    needs_offers = true;
                }
            }
        }

        if needs_offers {
            self.pool.renew(self.context.now_ms);
        }
    }
}
