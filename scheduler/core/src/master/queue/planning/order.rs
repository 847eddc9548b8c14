//! The orders in which a pass visits demands. Each function returns indexes into the candidates.

use std::cmp::Reverse;
use std::collections::VecDeque;

use super::candidate::Candidate;
use super::head::Head;
use crate::master::queue::demand::ClaimKind;

/// Returns each candidate's place in time. A demand takes the place of any older one of lower priority in its
/// framework, so that priorities order a framework's own work and mean nothing to others.
pub(super) fn list_places(candidates: &[Candidate<'_>]) -> Vec<i64> {
    let mut places = Vec::with_capacity(candidates.len());
    for own in candidates.chunk_by(|left, right| left.key.framework == right.key.framework) {
        for demand in own {
            let lower = own.iter().filter(|other| other.spec.priority < demand.spec.priority);
            // A framework has few demands, unless it is the supervisor, whose priorities are all 0.
            let oldest =
                if demand.spec.priority == 0 { None } else { lower.map(|other| other.since_ms).min() };
            places.push(oldest.map_or(demand.since_ms, |since_ms| since_ms.min(demand.since_ms)));
        }
    }
    places
}

/// Orders by the role's share, and then by age.
pub(super) fn by_share(candidates: &[Candidate<'_>], places: &[i64]) -> Vec<usize> {
    let rank =
        |index: usize| (candidates[index].shares, places[index], Reverse(candidates[index].spec.priority));
    let indexes: Vec<usize> = (0..candidates.len()).collect();

    // The demands of one REQUEST are adjacent and mostly of equal rank, so they are sorted as one.
    let mut runs: Vec<&[usize]> = indexes.chunk_by(|left, right| rank(*left) == rank(*right)).collect();
    runs.sort_by_cached_key(|run| rank(run[0]));
    runs.concat()
}

/// Orders the demands that may become the head; `by_share` lists them in that order.
///
/// Gangs go by age: they need much of the cluster at once, and in the order of shares an old one would be overtaken for
/// days. Single tasks go by share, so that claims keep the fair order of offers. The older of the two goes first.
pub(super) fn for_head(
    candidates: &[Candidate<'_>],
    places: &[i64],
    by_share: Vec<usize>,
    head: &Head,
) -> Vec<usize> {
    let is_gang = |index: &usize| candidates[*index].unit() > 1;
    let (mut gangs, singles): (Vec<usize>, Vec<usize>) = by_share.into_iter().partition(is_gang);
    let age_of = |index: usize| {
        let spec = &candidates[index].spec;
        let has_had_its_turns = is_gang(&index) && head.has_had_its_turns(spec.role());
        (has_had_its_turns, places[index], Reverse(spec.priority))
    };
    gangs.sort_by_cached_key(|index| age_of(*index));

    let mut singles = VecDeque::from(singles);
    let mut order = Vec::new();
    for gang in gangs {
        while let Some(single) = singles.pop_front_if(|single| age_of(*single) < age_of(gang)) {
            order.push(single);
        }
        order.push(gang);
    }
    order.extend(singles);

    // Those that have had their turn and wait for their offers stay in front, followed by the head.
    order.sort_by_cached_key(|index| {
        let demand = &candidates[*index];
        let is_ready = demand.previous.iter().any(|(_, claim)| claim.kind == ClaimKind::ReadyAtHead);
        let is_head = head.is_held_by(&demand.key, demand.spec.priority);
        (!is_ready, !is_head, Reverse(if is_head { demand.spec.priority } else { 0 }))
    });
    order
}
