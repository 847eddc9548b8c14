//! Finds room that a demand can have now: what is free, what is only offered, and what waiting claims can lend.

use std::collections::BTreeSet;

use tepui_proto::resources::Resources;

use super::candidate::Candidate;
use super::occupants::Ending;
use super::survey::{MATCH_COST, Placement, Site, Survey};
use super::waiting::NEAR_MS;
use crate::allocator::{Quantities, QuotaObstacle};
use crate::master::queue::demand::{ClaimKind, time_after};

/// Time that a backfilled task is given to start, beyond its time limit.
const BACKFILL_MARGIN_MS: u64 = 2_000;
/// Time within which the offer for a backfilled task must be made.
const BACKFILL_OFFER_MS: u64 = 250;

/// Room that can be offered now.
pub(super) struct ReadyRoom {
    pub(super) placement: Placement,
    /// The unreserved scalars that it takes.
    pub(super) amounts: Quantities,
    /// Set if a waiting claim lends the room.
    pub(super) backfill: Option<ClaimKind>,
}

/// How far a search goes. Rescinding an offer takes time and hurts its framework, so that comes last.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    OneOnEachAgent,
    Free,
    Offered,
}

struct Search<'s, 'a> {
    survey: &'s mut Survey<'a>,
    demand: &'s Candidate<'a>,
    /// The time by which the tasks have ended, if they have a time limit.
    end_ms: Option<u64>,
    /// The headroom that waiting claims lend to the tasks.
    lent: Quantities,
    obstacle: Option<QuotaObstacle>,
}

/// Finds room for up to `wanted` tasks, or for the whole of a gang. Of the room that there is, the demand takes no more
/// than one of `portions`. The error names the quota that stands in the way, if one does.
pub(super) fn find_ready_room<'a>(
    survey: &mut Survey<'a>,
    demand: &Candidate<'a>,
    wanted: u32,
    portions: u32,
) -> Result<Vec<ReadyRoom>, Option<QuotaObstacle>> {
    if !survey.largest_available.contains(&demand.amounts) {
        return Err(None);
    }

    let end_ms = find_end_for_backfill(demand, survey.now_ms);
    let lenders = survey
        .lendable_headroom
        .iter()
        .filter(|(start_by_ms, _)| end_ms.is_some_and(|end_ms| end_ms <= *start_by_ms));
    let lent = lenders.fold(Quantities::default(), |sum, (_, withheld)| sum.plus(withheld));
    let mut search = Search { survey, demand, end_ms, lent, obstacle: None };

    if demand.spec.is_service {
        let spread = search.collect(Reach::OneOnEachAgent, wanted);
        if count_tasks(&spread) == wanted {
            return Ok(spread);
        }
    }

    for reach in [Reach::Free, Reach::Offered] {
        let portions = if demand.spec.is_gang { 1 } else { portions };
        let rooms = search.collect(reach, wanted.saturating_mul(portions));
        let found = count_tasks(&rooms);
        if found >= demand.unit() {
            let portion = found.div_ceil(portions);
            return Ok(if portion == found { rooms } else { search.collect(reach, portion) });
        }
    }
    Err(search.obstacle)
}

/// Returns the time by which a demand's tasks count as ended when a claim is asked to lend them room.
///
/// A latest start may be days away, and its agents must not lie idle for that long in front of work that has no time
/// limit. Such a claim therefore yields to services and drivers, and to other tasks that have waited for an hour.
fn find_end_for_backfill(demand: &Candidate<'_>, now_ms: u64) -> Option<u64> {
    match Ending::of_demand(&demand.spec, now_ms) {
        Ending::By(end_ms) => Some(end_ms.saturating_add(BACKFILL_MARGIN_MS)),
        Ending::Eventually if now_ms < time_after(demand.since_ms, NEAR_MS) => None,
        Ending::Leaving | Ending::Eventually | Ending::Never => Some(now_ms + NEAR_MS),
    }
}

fn count_tasks(rooms: &[ReadyRoom]) -> u32 {
    rooms.iter().map(|room| room.placement.tasks).sum()
}

impl Search<'_, '_> {
    /// Collects room for up to `wanted` tasks. Lent room comes first, because no other demand may be able to use it.
    fn collect(&mut self, reach: Reach, wanted: u32) -> Vec<ReadyRoom> {
        let mut preferred: BTreeSet<usize> = self.demand.previous.iter().map(|(site, _)| *site).collect();
        if self.end_ms.is_some() {
            preferred.extend(&self.survey.waited_for);
        }
        let others = (0..self.survey.sites.len()).filter(|site| !preferred.contains(site));

        let mut rooms = Vec::new();
        let mut missing = wanted;
        let mut taken = Quantities::default();
        for index in preferred.iter().copied().chain(others) {
            self.survey.cost += 1;
            let Some(room) = self.find_room_on(index, reach, missing, &taken) else { continue };

            missing -= room.placement.tasks;
            taken = taken.plus(&room.amounts);
            rooms.push(room);
            if missing == 0 {
                break;
            }
        }
        rooms
    }

    fn find_room_on(
        &mut self,
        index: usize,
        reach: Reach,
        missing: u32,
        taken: &Quantities,
    ) -> Option<ReadyRoom> {
        let site = &self.survey.sites[index];
        if !site.available_amounts.contains(&self.demand.amounts) {
            return None;
        }
        self.survey.cost += MATCH_COST * (site.claims.len() + 1) + self.demand.admission_cost();
        if !self.demand.admits(site) {
            return None;
        }

        let pool = if reach == Reach::Offered { &*site.available } else { &*site.free };
        let room =
            site.room(pool.clone(), |claim| !self.end_ms.is_some_and(|end_ms| claim.lends_until(end_ms)));
        let most = if reach == Reach::OneOnEachAgent { 1 } else { missing };
        let fitting = self.demand.count_in(site, &room).min(most);
        let backfill = self.describe_backfill(site);

        let allowed = self.limit_by_quotas(&room, fitting, taken);
        let tasks = self.limit_by_pieces(index, &room, allowed);
        let amounts = self.demand.measure(self.survey, &room, tasks);
        (tasks > 0).then_some(ReadyRoom { placement: Placement { site: index, tasks }, amounts, backfill })
    }

    fn describe_backfill(&self, site: &Site<'_>) -> Option<ClaimKind> {
        let end_ms = self.end_ms?;
        let is_lent = site.claims.iter().any(|claim| claim.lends_until(end_ms));
        is_lent.then_some(ClaimKind::Backfill { end_ms, offer_by_ms: self.survey.now_ms + BACKFILL_OFFER_MS })
    }

    /// Returns how many of `allowed` tasks fit into `room` beside the site's headroom pieces.
    fn limit_by_pieces(&mut self, index: usize, room: &Resources, allowed: u32) -> u32 {
        if !self.demand.spares_pieces || allowed == 0 {
            return allowed;
        }

        self.survey.cost += MATCH_COST;
        let site = &self.survey.sites[index];
        let spare = self.survey.cx.allocator.beside_free_pieces(
            site.agent.id(),
            self.demand.spec.role(),
            room.clone(),
        );
        let tasks = self.demand.count_in(site, &spare).min(allowed);
        if tasks < allowed {
            self.obstacle.get_or_insert(QuotaObstacle::OtherGuarantees);
        }
        tasks
    }

    /// Returns how many of `fitting` tasks quotas allow in `room`, on top of what the search has taken elsewhere.
    fn limit_by_quotas(&mut self, room: &Resources, fitting: u32, taken: &Quantities) -> u32 {
        if !self.survey.has_quotas() {
            return fitting;
        }

        // A binary search, which tries all of them first.
        let mut allowed = 0;
        let mut forbidden = fitting.saturating_add(1);
        let mut tasks = fitting;
        while tasks > allowed {
            self.survey.cost += 2 * MATCH_COST;
            match self.find_obstacle(&taken.plus(&self.demand.measure(self.survey, room, tasks))) {
                None => allowed = tasks,
                Some(obstacle) => {
                    self.obstacle = Some(obstacle);
                    forbidden = tasks;
                }
            }
            tasks = allowed + (forbidden - allowed) / 2;
        }
        allowed
    }

    fn find_obstacle(&self, amounts: &Quantities) -> Option<QuotaObstacle> {
        let role = self.demand.spec.role();
        // The role's claims that are not ready yet also count against its limit.
        let later = self.survey.quotas_later.find_obstacle(role, amounts, &self.lent);
        if later == Some(QuotaObstacle::Limit) {
            return later;
        }
        self.survey.quotas_now.find_obstacle(role, amounts, &self.lent)
    }
}
