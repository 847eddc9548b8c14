//! A stalled demand during one pass, and the sites that suit it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use tepui_proto::resources::Resources;
use tepui_proto::tepui::sharing::preemption::Cause;

use super::occupants::Ending;
use super::survey::{MATCH_COST, Site, Survey};
use super::sweeps::Visits;
use crate::allocator::{AgentFilter, Quantities, Share};
use crate::ids::AgentId;
use crate::master::queue::demand::{Claim, ClaimKind, Spec};
use crate::master::queue::view::{DemandKey, WaitReason};

/// A search for victims or for a waiting claim looks at this many suitable sites, or at four for each task of a gang.
const MIN_WINDOW: usize = 256;
/// Nothing is evicted or waited for on a machine whose maintenance begins within this time.
const MAINTENANCE_NOTICE_MS: u64 = 3_600_000;

/// The progress of a search over the sites, which takes one window in each pass.
#[derive(Clone, Copy)]
pub(super) enum Scan {
    ContinuesAt(usize),
    Finished,
}

pub(super) struct Candidate<'a> {
    pub(super) key: DemandKey,
    pub(super) spec: Arc<Spec>,
    /// The scalars of one task.
    pub(super) amounts: Quantities,
    /// Number of tasks that have neither a directed offer nor a claim of this pass.
    pub(super) unplaced: u32,
    pub(super) since_ms: i64,
    /// The shares of the top-level role and of the role.
    pub(super) shares: (Share, Share),
    pub(super) filter: Option<AgentFilter<'a>>,
    pub(super) avoided: BTreeSet<AgentId>,
    /// Number of tasks with a directed offer on each agent.
    pub(super) offered: BTreeMap<AgentId, u32>,
    /// How many of those replace a loss.
    pub(super) offered_replacements: u32,
    /// The claims of the last pass, with their sites.
    pub(super) previous: Vec<(usize, Claim)>,
    /// Whether it may do more than take room that is free.
    pub(super) may_make_room: bool,
    pub(super) visits: Visits,
    pub(super) cursor: usize,
    /// Set once this pass has opened a window for it.
    pub(super) scan: Option<Scan>,
    pub(super) reason: Option<WaitReason>,
    pub(super) within_guarantee: bool,
    pub(super) has_claim: bool,
    /// Tasks were evicted for a claim that it still has.
    pub(super) has_victims: bool,
    /// Its present search leaves the headroom pieces of other roles alone.
    pub(super) spares_pieces: bool,
    /// This pass has left out a search for it.
    pub(super) is_skipped: bool,
}

impl Candidate<'_> {
    /// Returns the fewest tasks that can start together.
    pub(super) fn unit(&self) -> u32 {
        if self.spec.is_gang { self.unplaced } else { 1 }
    }

    pub(super) fn claim(&self, tasks: u32, kind: ClaimKind, cause: Option<Cause>) -> Claim {
        let spares_pieces = self.spares_pieces && cause.is_none();
        Claim {
            key: self.key.clone(),
            spec: self.spec.clone(),
            tasks,
            kind,
            cause,
            spares_pieces,
            is_guaranteed: false,
            has_victims: self.has_victims,
        }
    }

    pub(super) fn admits(&self, site: &Site<'_>) -> bool {
        self.filter.is_none_or(|filter| filter.admits(site.agent))
            && self.spec.admits(site.agent)
            && !self.avoided.contains(site.agent.id())
    }

    pub(super) fn admission_cost(&self) -> usize {
        1 + MATCH_COST * self.spec.constraints.len()
    }

    /// Returns how many more tasks fit into `room` on this site.
    pub(super) fn count_in(&self, site: &Site<'_>, room: &Resources) -> u32 {
        let fitting = self.spec.shape.count_in(room);
        let Some(max) = self.spec.max_per_agent else { return fitting };

        let claimed: u32 =
            site.claims.iter().filter(|claim| claim.key == self.key).map(|claim| claim.tasks).sum();
        let offered = self.offered.get(site.agent.id()).copied().unwrap_or(0);
        fitting.min(max.saturating_sub(claimed + offered))
    }

    /// Returns the unreserved scalars that these tasks would take from `room`.
    pub(super) fn measure(&self, survey: &Survey<'_>, room: &Resources, tasks: u32) -> Quantities {
        if !survey.has_quotas() {
            return Quantities::default();
        }
        survey.cx.allocator.measure_unreserved(&self.spec.shape.select(room, tasks))
    }

    /// Returns whether the sizes of the agents alone rule the demand out. Unlike a search, this costs next to nothing.
    pub(super) fn exceeds_cluster(&self, survey: &mut Survey<'_>) -> bool {
        !survey.may_hold(&self.amounts, self.unit(), self.spec.max_per_agent)
    }

    /// Returns whether the demand would fit if the agents were idle.
    pub(super) fn can_ever_fit(&self, survey: &mut Survey<'_>) -> bool {
        if self.exceeds_cluster(survey) {
            return false;
        }

        let mut slots: u32 = 0;
        for site in &survey.sites {
            survey.cost += MATCH_COST + self.admission_cost();
            if self.filter.is_none_or(|filter| filter.admits(site.agent)) && self.spec.admits(site.agent) {
                let fitting = self.spec.shape.count_in(site.agent.total());
                slots = slots.saturating_add(fitting.min(self.spec.max_per_agent.unwrap_or(u32::MAX)));
            }
            if slots >= self.unit() {
                return true;
            }
        }
        false
    }

    /// Decides whether the next search leaves headroom pieces alone. They may delay a demand that is not urgent, but
    /// never shut it out, so they bind only one that fits beside them and beside the tasks that do not end.
    pub(super) fn decide_on_pieces(&mut self, survey: &mut Survey<'_>, cause: Option<Cause>) {
        self.spares_pieces =
            cause.is_none() && survey.cx.allocator.has_pieces() && self.fits_beside_pieces(survey);
    }

    fn fits_beside_pieces(&self, survey: &mut Survey<'_>) -> bool {
        let mut slots: u32 = 0;
        for index in 0..survey.sites.len() {
            survey.cost += self.admission_cost();
            let agent = survey.sites[index].agent;
            if !agent.total_amounts().contains(&self.amounts) || !self.admits(&survey.sites[index]) {
                continue;
            }

            let pool = survey.pool_after(index, |ending| ending != Ending::Never);
            let room = survey.cx.allocator.beside_pieces(agent.id(), self.spec.role(), pool);
            slots = slots.saturating_add(self.count_in(&survey.sites[index], &room));
            if slots >= self.unit() {
                return true;
            }
        }
        false
    }

    /// Returns the sites on which room may be made: those of the last claims, and the next ones from the cursor on.
    pub(super) fn open_window(&mut self, survey: &mut Survey<'_>) -> Vec<usize> {
        let size = MIN_WINDOW.max((self.unit() as usize).saturating_mul(4));
        let is_suitable = |index: &usize| {
            let site = &survey.sites[*index];
            site.agent.total_amounts().contains(&self.amounts)
                && self.admits(site)
                && !is_maintenance_near(survey, site)
        };

        let next: Vec<usize> = (self.cursor..survey.sites.len()).filter(is_suitable).take(size).collect();
        let previous = self.previous.iter().map(|(site, _)| *site).filter(is_suitable);
        let mut window: BTreeSet<usize> = previous.chain(next.iter().copied()).collect();

        // The last window is filled up from the start, so that a gang does not face only the remainder.
        let end = next.last().map_or(survey.sites.len(), |last| last + 1);
        let is_last = next.len() < size || end == survey.sites.len();
        if is_last {
            let before_cursor = 0..self.cursor.min(survey.sites.len());
            window.extend(before_cursor.filter(is_suitable).take(size - next.len()));
        }

        self.scan = Some(if is_last { Scan::Finished } else { Scan::ContinuesAt(end) });
        let visited = if is_last { survey.sites.len() } else { end - self.cursor };
        survey.cost += visited * self.admission_cost();
        window.into_iter().collect()
    }
}

fn is_maintenance_near(survey: &Survey<'_>, site: &Site<'_>) -> bool {
    let registry = &survey.cx.registry;
    if registry.machines.is_empty() {
        return false;
    }

    let machine = registry.agents.get(site.agent.id()).and_then(|agent| registry.machine_of(agent));
    let Some(unavailability) = machine.map(|machine| machine.unavailability) else { return false };
    let to_ms = |nanoseconds: i64| u64::try_from(nanoseconds / 1_000_000).unwrap_or(0);
    let start_ms = unavailability.start.map_or(0, |start| to_ms(start.nanoseconds()));
    let duration_ms = unavailability.duration.map_or(u64::MAX, |duration| to_ms(duration.nanoseconds()));

    let wall_ms = survey.cx.now.wall_ms;
    start_ms <= wall_ms + MAINTENANCE_NOTICE_MS && wall_ms < start_ms.saturating_add(duration_ms)
}
