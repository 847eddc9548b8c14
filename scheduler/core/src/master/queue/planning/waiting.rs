//! Finds the agents on which a demand fits soonest if it waits for other tasks to end by themselves.
//!
//! If all of those tasks have time limits, the claim has a latest start, and this is EASY backfilling. Otherwise the
//! claim is *open-ended*: nothing can be backfilled, so what it withholds lies idle.

use std::cmp::Reverse;

use tepui_proto::resources::Resources;

use super::candidate::Candidate;
use super::occupants::Ending;
use super::survey::{Placement, Survey};
use crate::allocator::{Quantities, QuotaObstacle, Share};
use crate::master::queue::demand::{Claim, ClaimKind};

/// A latest start within this time is preferred to any open-ended claim.
pub(super) const NEAR_MS: u64 = 3_600_000;

pub(super) struct WaitingRoom {
    /// Each placement with the unreserved scalars that it will take.
    pub(super) placements: Vec<(Placement, Quantities)>,
    pub(super) start_by_ms: Option<u64>,
}

/// Why waiting does not help.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitError {
    Quota(QuotaObstacle),
    LongRunningTasks,
    /// Only an open-ended claim would, and none is allowed.
    OpenEnded,
}

/// The occupants that a plan counts on to end.
#[derive(Clone, Copy)]
struct Horizon {
    until_ms: u64,
    is_open_ended: bool,
}

impl Horizon {
    fn includes(self, ending: Ending) -> bool {
        match ending {
            Ending::Leaving => true,
            Ending::By(end_ms) => end_ms <= self.until_ms,
            Ending::Eventually => self.is_open_ended,
            Ending::Never => false,
        }
    }
}

/// Finds room for one task of the demand, or for its whole gang, on the sites of `window`.
pub(super) fn find_waiting_room<'a>(
    survey: &mut Survey<'a>,
    demand: &Candidate<'a>,
    window: &[usize],
    may_be_open_ended: bool,
) -> Result<WaitingRoom, WaitError> {
    let everything = plan(survey, demand, window, Horizon { until_ms: u64::MAX, is_open_ended: true })?;

    let ends = list_ends(survey, window);
    let timed = |until_ms| Horizon { until_ms, is_open_ended: false };
    let first = ends.partition_point(|end_ms| plan(survey, demand, window, timed(*end_ms)).is_err());
    let earliest = ends.get(first).and_then(|end_ms| plan(survey, demand, window, timed(*end_ms)).ok());

    let near_ms = survey.now_ms + NEAR_MS;
    match earliest {
        Some(room)
            if !may_be_open_ended || room.start_by_ms.is_some_and(|start_by_ms| start_by_ms <= near_ms) =>
        {
            Ok(room)
        }
        None if !may_be_open_ended => Err(WaitError::OpenEnded),
        earliest => {
            let near = plan(survey, demand, window, Horizon { until_ms: near_ms, is_open_ended: true });
            Ok(near.ok().or(earliest).unwrap_or(everything))
        }
    }
}

/// Returns the times at which something on these sites is known to end, in ascending order and starting with now.
fn list_ends(survey: &mut Survey<'_>, window: &[usize]) -> Vec<u64> {
    let now_ms = survey.now_ms;
    let mut ends = vec![now_ms];
    for site in window {
        let occupants = survey.occupants(*site);
        let claims = survey.sites[*site].claims.iter().map(|claim| ending_of(claim, now_ms));
        for ending in occupants.iter().map(|occupant| occupant.ending).chain(claims) {
            if let Ending::By(end_ms) = ending {
                ends.push(end_ms);
            }
        }
    }

    ends.sort_unstable();
    ends.dedup();
    ends
}

/// Returns when the tasks of an earlier claim will have ended.
fn ending_of(claim: &Claim, now_ms: u64) -> Ending {
    let ending = Ending::of_demand(&claim.spec, now_ms);
    match claim.kind {
        ClaimKind::Ready | ClaimKind::ReadyAtHead | ClaimKind::Backfill { .. } => ending,
        ClaimKind::Evicting | ClaimKind::Waiting { .. } => ending.max(Ending::Eventually),
    }
}

/// A site on which tasks will fit.
struct Choice {
    site: usize,
    room: Resources,
    tasks: u32,
    /// The share of the cluster that each of those tasks still lacks there.
    lacking: Share,
}

fn plan<'a>(
    survey: &mut Survey<'a>,
    demand: &Candidate<'a>,
    window: &[usize],
    horizon: Horizon,
) -> Result<WaitingRoom, WaitError> {
    let mut choices: Vec<Choice> =
        window.iter().filter_map(|site| examine(survey, demand, *site, horizon)).collect();

    // An open-ended claim goes where the least is lacking. One with a latest start gains nothing by that, so it leaves
    // the sites that are free now to others.
    let is_new = |choice: &Choice| demand.previous.iter().all(|(site, _)| *site != choice.site);
    if horizon.is_open_ended {
        choices.sort_by_cached_key(|choice| (choice.lacking, is_new(choice)));
    } else {
        choices.sort_by_cached_key(|choice| (Reverse(choice.lacking), is_new(choice)));
    }

    let mut placements = Vec::new();
    let mut missing = demand.unit();
    for choice in choices {
        let tasks = choice.tasks.min(missing);
        if tasks > 0 {
            placements
                .push((Placement { site: choice.site, tasks }, demand.measure(survey, &choice.room, tasks)));
            missing -= tasks;
        }
    }
    if missing > 0 {
        return Err(WaitError::LongRunningTasks);
    }

    let amounts = placements.iter().fold(Quantities::default(), |sum, (_, amounts)| sum.plus(amounts));
    if let Some(obstacle) = find_obstacle(survey, demand, window, horizon, &amounts) {
        return Err(WaitError::Quota(obstacle));
    }
    Ok(WaitingRoom { placements, start_by_ms: (!horizon.is_open_ended).then_some(horizon.until_ms) })
}

fn examine<'a>(
    survey: &mut Survey<'a>,
    demand: &Candidate<'a>,
    index: usize,
    horizon: Horizon,
) -> Option<Choice> {
    let now_ms = survey.now_ms;
    let pool = survey.pool_after(index, |ending| horizon.includes(ending));
    let site = &survey.sites[index];
    let allocator = &survey.cx.allocator;
    let spare = |room: Resources| {
        if demand.spares_pieces {
            allocator.beside_pieces(site.agent.id(), demand.spec.role(), room)
        } else {
            room
        }
    };

    let room = spare(site.room(pool, |claim| !horizon.includes(ending_of(claim, now_ms))));
    let tasks = demand.count_in(site, &room).min(demand.unit());
    if tasks == 0 {
        return None;
    }

    let room_now = spare(site.room(site.pool(), |_| true));
    let present = allocator.measure(&demand.spec.shape.select(&room_now, tasks));
    let lacking = allocator.cluster_share(&demand.amounts.times(tasks).minus(&present)).divided_by(tasks);
    Some(Choice { site: index, room, tasks, lacking })
}

/// Returns the quota that would still forbid the demand at the horizon. A role at its limit gets no claim: agents would
/// lie idle for it while its own smaller tasks use up the limit again.
fn find_obstacle<'a>(
    survey: &mut Survey<'a>,
    demand: &Candidate<'a>,
    window: &[usize],
    horizon: Horizon,
    amounts: &Quantities,
) -> Option<QuotaObstacle> {
    let none = Quantities::default();
    let role = demand.spec.role();
    let obstacle = survey.quotas_later.find_obstacle(role, amounts, &none)?;
    if obstacle == QuotaObstacle::Limit {
        return Some(obstacle);
    }

    let mut quotas = survey.quotas_later.clone();
    for site in window {
        for occupant in survey.occupants(*site).iter() {
            if occupant.ending != Ending::Leaving && horizon.includes(occupant.ending) {
                quotas.release(&occupant.role, &survey.cx.allocator.measure_unreserved(&occupant.resources));
            }
        }
    }
    quotas.find_obstacle(role, amounts, &none)
}
