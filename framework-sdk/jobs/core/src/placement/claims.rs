//! Claims on offers: how a waiting job keeps later ones away, while the masters do not direct offers.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use tepui_proto::resources::Resources;

use super::planner::check_constraints;
use super::{Demand, QueueKey};
use crate::context::Context;
use crate::offers::{OfferPool, count_fitting};
use crate::spec::JobKind;
use crate::storage::job::StoredJob;

/// Keeps later jobs off an offer, so that their small tasks do not starve a large task or a gang.
pub(crate) struct Claim {
    pub(super) owner: QueueKey,
    /// The claim of a gang or a service also blocks later jobs of the same priority.
    blocks_peers: bool,
}

impl Claim {
    /// Returns whether the job at this position in the queue must leave the offer alone.
    pub(super) fn blocks(&self, key: &QueueKey) -> bool {
        let (Reverse(owner_priority), ..) = self.owner;
        let (Reverse(priority), ..) = *key;
        owner_priority > priority || (self.blocks_peers && self.owner < *key)
    }
}

impl Demand {
    /// Claims the offers on which the waiting tasks will fit once this scheduler's batch tasks have ended. A job that
    /// would not fit even then blocks no other.
    pub(super) fn claim_offers(
        &mut self,
        job: &StoredJob,
        indexes: &[u32],
        context: &Context,
        pool: &mut OfferPool,
        version: u64,
    ) {
        let Some(key) = &self.key else { return };
        let wanted = self.tasks;
        if wanted == 0 {
            return;
        }

        let spec = &job.specs[&version];
        let is_gathering = context.now_ms < self.gathered_at_ms;
        let none = Resources::new();
        let count = |free: &Resources, used: &Resources| {
            count_fitting(&spec.task, free, used).min(spec.max_per_agent.unwrap_or(wanted))
        };
        // Present if every waiting instance is bound to an agent.
        let pinned: Option<BTreeSet<&String>> =
            indexes.iter().map(|index| Some(&job.pins.get(index)?.agent)).collect();
        let pinned = pinned.filter(|agents| !agents.is_empty());

        // Count how many tasks fit now, and how many after the batch tasks. A gang also counts on agents that are too
        // full to make an offer.
        let mut room_now = 0;
        let mut room_later = 0;
        if spec.gang {
            let full = context.batch_usage.iter().filter(|(agent, _)| !pool.agents.contains_key(*agent));
            room_later = full.map(|(_, used)| count(&none, used)).sum();
        }

        let mut suitable = Vec::new();
        for (agent, offer) in &mut pool.agents {
            let is_pinned_elsewhere = pinned.as_ref().is_some_and(|agents| !agents.contains(agent));
            if is_pinned_elsewhere || check_constraints(spec, offer).is_err() {
                continue;
            }

            let fit_now = count(&offer.free, &none);
            let fit_later = count(&offer.free, context.batch_usage.get(agent).unwrap_or(&none));
            room_now = fit_now.saturating_add(room_now);
            room_later = fit_later.saturating_add(room_later);
            // An offer with enough scalars was rejected for a reason that waiting does not remove.
            if fit_later > 0 && (fit_now == 0 || spec.gang || is_gathering) {
                suitable.push(offer);
            }
        }

        // A gang claims all suitable offers or none. Another job claims one for each waiting task.
        let waiting_helps = room_later >= wanted && (room_now < wanted || is_gathering);
        if !spec.gang {
            suitable.truncate(wanted as usize);
        } else if !waiting_helps {
            return;
        }

        let blocks_peers = spec.gang || spec.kind == JobKind::Service;
        for offer in suitable {
            self.has_claimed = true;
            offer.claim.get_or_insert_with(|| Claim { owner: key.clone(), blocks_peers });
        }
    }
}
