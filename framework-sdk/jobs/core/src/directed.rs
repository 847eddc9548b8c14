//! Directed offers: those that the masters send for one demand.
//!
//! They are kept apart from ordinary offers, because the masters may have evicted tasks for that demand, or lent it
//! resources that another must get back within its time limit.

use std::collections::BTreeMap;

use tepui_proto::v1;

use crate::context::Context;
use crate::demands::job_of_demand;
use crate::offers::OfferPool;
use crate::placement::OfferScope;
use crate::scheduler::JobScheduler;
use crate::storage::store::LAUNCH_LIMIT_PERCENT;

/// The directed offers at hand, by demand.
#[derive(Default)]
pub(crate) struct DirectedOffers(BTreeMap<String, OfferPool>);

impl DirectedOffers {
    pub(crate) fn insert(&mut self, context: &mut Context, demand: String, offer: v1::Offer) {
        context.masters_direct = true;
        self.0.entry(demand).or_default().insert(context, offer);
    }

    pub(crate) fn rescind(&mut self, context: &mut Context, id: &v1::OfferId) {
        for pool in self.0.values_mut() {
            pool.rescind(context, id);
        }
    }

    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        self.0.values().map(|pool| pool.release_at_ms).min()
    }
}

impl JobScheduler {
    /// Launches the tasks that directed offers are meant for, and declines the rest.
    ///
    /// The limit on unconfirmed launches does not apply: the masters chose to send these, and would hold it against the
    /// demand if they went unused.
    pub(crate) fn use_directed_offers(&mut self) {
        let is_full = self.context.store.used_percent() >= LAUNCH_LIMIT_PERCENT;
        for (demand, mut pool) in std::mem::take(&mut self.directed.0) {
            self.review_pool(&mut pool, OfferScope::Directed(&demand));
            let job = self.jobs.get_mut(job_of_demand(&demand));
            if let Some(job) =
                job.filter(|job| job.demand.key.is_some() && !job.stored.record.purge && !is_full)
            {
                let placed = job.plan_and_launch(&mut self.context, &mut pool, usize::MAX, Some(&demand));
                if placed > 0 {
                    self.changed.insert(job.stored.name.clone());
                    self.stated.repeat();
                } else if job.spec_to_place().gang && pool.is_held(self.context.now_ms) {
                    // The offers for a large gang arrive in several events.
                    self.directed.0.insert(demand, pool);
                    // A job that the review left changed would make the next poll due at once, which reviews again.
                    self.advance_jobs();
                    continue;
                }
            }

            pool.accept_used(&mut self.context);
            pool.decline_all(&mut self.context, 0);
            // The job may have further demands, which must see this launch.
            self.advance_jobs();
        }
    }
}
