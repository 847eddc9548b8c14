//! Watching jobs: those that need to see offers although no task of theirs may be waiting, for the upkeep of
//! reservations or for an inquiry. They see each offer before the queue does.

use std::collections::BTreeSet;

use super::upkeep::OfferScope;
use crate::context::JobName;
use crate::offers::OfferPool;
use crate::scheduler::JobScheduler;

/// The watching jobs, and what their changes mean for the scheduler.
#[derive(Default)]
pub(crate) struct Watch {
    pub(crate) jobs: BTreeSet<JobName>,
    needs_offers: bool,
    pub(super) are_demands_stale: bool,
}

impl Watch {
    /// Records whether a job watches offers, and whether it needs fresh ones.
    pub(super) fn update(&mut self, job: &JobName, is_watching: bool, needs_offers: bool) {
        if is_watching {
            self.jobs.insert(job.clone());
            self.needs_offers |= needs_offers;
        } else {
            self.jobs.remove(job);
        }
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
                if !job.spec_to_place().task.fixed_ports.is_empty() {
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
