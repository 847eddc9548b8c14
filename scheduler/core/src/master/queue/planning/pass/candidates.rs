//! The start and the end of a pass: selects the demands to plan, and stores what became of them.

use std::collections::{BTreeMap, BTreeSet};

use super::PassResult;
use crate::allocator::{AgentFilter, Demand, Share};
use crate::ids::{AgentId, FrameworkId};
use crate::master::context::Context;
use crate::master::queue::demand::{ClaimKind, Entry, Origin};
use crate::master::queue::planning::candidate::{Candidate, Scan};
use crate::master::queue::planning::survey::Survey;
use crate::master::queue::planning::sweeps::Visits;
use crate::master::queue::view::{DemandKey, WaitReason};
use crate::master::queue::{Claims, Queue};

/// On a cluster with room, this is enough for a framework to choose among ordinary offers, as `spread` does.
const REPLACEMENT_STALL_MS: u64 = 400;

/// What the allocator knows of a framework in a role. Its demands are adjacent, and share one lookup.
#[derive(Clone, Copy)]
struct ClientFacts<'a, 'q> {
    framework: &'q FrameworkId,
    role: &'q str,
    wants_offers: bool,
    shares: (Share, Share),
    filter: Option<AgentFilter<'a>>,
}

impl<'a, 'q> ClientFacts<'a, 'q> {
    fn read(cx: &'a Context, framework: &'q FrameworkId, role: &'q str) -> Self {
        Self {
            framework,
            role,
            wants_offers: cx.allocator.wants_offers(framework, role),
            shares: cx.allocator.role_shares(role),
            filter: cx.allocator.agent_filter(framework, role),
        }
    }
}

/// Lists the demands that hold a claim or have stalled, sorted by key.
pub(super) fn list<'a>(cx: &'a Context, queue: &Queue, result: &mut PassResult) -> Vec<Candidate<'a>> {
    let claimants: BTreeSet<&DemandKey> = queue.claims.values().flatten().map(|claim| &claim.key).collect();
    let mut offered: BTreeMap<&DemandKey, BTreeMap<AgentId, u32>> = BTreeMap::new();
    let mut replacements: BTreeMap<&DemandKey, u32> = BTreeMap::new();
    for offer in cx.offers.directed() {
        if let Some(directed) = &offer.directed {
            if directed.is_replacement {
                *replacements.entry(&directed.key).or_default() += directed.tasks;
            }
            *offered.entry(&directed.key).or_default().entry(offer.agent.clone()).or_default() +=
                directed.tasks;
        }
    }

    let mut candidates = Vec::with_capacity(queue.entries.len());
    let mut last_client: Option<ClientFacts<'a, '_>> = None;
    for (key, entry) in &queue.entries {
        let has_claim = claimants.contains(key);
        let stalls_at_ms = find_stall_time(cx, queue, key, entry);
        if !has_claim && stalls_at_ms > cx.now.cluster_ms {
            result.add_deadline(stalls_at_ms);
            continue;
        }

        let role: &str = entry.spec.role();
        let client = match last_client {
            Some(last) if *last.framework == key.framework && last.role == role => last,
            _ => ClientFacts::read(cx, &key.framework, role),
        };
        last_client = Some(client);

        // A framework that is away keeps only the room that was made for it.
        let is_away = entry.spec.takes_offers() && entry.expires_at_ms.is_some();
        let is_listening = !entry.spec.takes_offers() || client.wants_offers;
        if is_listening || (is_away && has_claim) {
            let mut candidate =
                new_candidate(cx, queue, key, entry, client, offered.remove(key).unwrap_or_default());
            candidate.may_make_room &= !is_away;
            candidate.offered_replacements = replacements.get(key).copied().unwrap_or(0);
            candidates.push(candidate);
        }
    }
    candidates
}

/// Returns when the demand stalls. That is sooner for a replacement, and at once if the last leader made room for it.
fn find_stall_time(cx: &Context, queue: &Queue, key: &DemandKey, entry: &Entry) -> u64 {
    if queue.recovery.is_beneficiary(key) {
        return 0;
    }

    let mut losses = queue.losses.list(&key.framework);
    if entry.spec.is_service && losses.any(|loss| loss.covers(&entry.spec.resources)) {
        let saved_ms = cx.config.queue.stall_ms.saturating_sub(REPLACEMENT_STALL_MS);
        return entry.stalls_at_ms.saturating_sub(saved_ms);
    }
    entry.stalls_at_ms
}

fn new_candidate<'a>(
    cx: &'a Context,
    queue: &Queue,
    key: &DemandKey,
    entry: &Entry,
    client: ClientFacts<'a, '_>,
    offered: BTreeMap<AgentId, u32>,
) -> Candidate<'a> {
    let allocator = &cx.allocator;
    let spec = &entry.spec;
    let backoff = queue.backoffs.get(key);
    let is_suspended = backoff.is_some_and(|backoff| backoff.suspended_until_ms > cx.now.cluster_ms);
    let avoided = backoff.into_iter().flat_map(|backoff| backoff.avoided.keys()).chain(&entry.used_agents);

    // A driver avoids its last agent only for a few seconds, and then gets back the resources that are held there.
    let is_driver = matches!(spec.origin, Origin::Driver(_));
    let has_held_room = is_driver && spec.excluded_agents.iter().any(|agent| allocator.is_offerable(agent));

    let unoffered = entry.count.saturating_sub(offered.values().sum());
    Candidate {
        key: key.clone(),
        spec: spec.clone(),
        amounts: allocator.measure(&spec.resources),
        unplaced: if spec.is_gang && !offered.is_empty() { 0 } else { unoffered },
        since_ms: entry.since_ms,
        shares: client.shares,
        filter: if is_driver { None } else { client.filter },
        avoided: avoided.cloned().collect(),
        offered,
        offered_replacements: 0,
        previous: Vec::new(),
        may_make_room: !is_suspended && !has_held_room,
        visits: entry.search.visits,
        cursor: entry.search.cursor,
        scan: None,
        reason: is_suspended.then_some(WaitReason::Declined),
        within_guarantee: false,
        has_victims: false,
        spares_pieces: false,
        has_claim: false,
        is_skipped: false,
    }
}

/// Sets aside the room of the drivers that are about to restart, which then need no claim. A driver whose room is not
/// free remains a candidate, because it may need a claim to have offers rescinded.
pub(super) fn set_aside_for_restarts(
    survey: &mut Survey<'_>,
    demands: &[Demand],
    candidates: &mut [Candidate<'_>],
) {
    for demand in demands {
        if !survey.set_aside_for_restart(demand) {
            continue;
        }

        let key = DemandKey { framework: demand.framework.clone(), name: demand.driver.as_str().into() };
        if let Ok(index) = candidates.binary_search_by(|candidate| candidate.key.cmp(&key)) {
            candidates[index].unplaced = 0;
        }
    }
}

/// Gives each candidate its claims of the last pass, as far as their agents are still offerable.
pub(super) fn attach_claims(survey: &Survey<'_>, claims: Claims, candidates: &mut [Candidate<'_>]) {
    for (agent, claims) in claims {
        let Some(site) = survey.find_site(&agent) else { continue };
        for claim in claims {
            if let Ok(index) = candidates.binary_search_by(|candidate| candidate.key.cmp(&claim.key)) {
                candidates[index].previous.push((site, claim));
            }
        }
    }
}

/// Stores the results of the searches. A demand without a reason of its own waits behind the head.
pub(super) fn record_searches(
    entries: &mut BTreeMap<DemandKey, Entry>,
    candidates: Vec<Candidate<'_>>,
    head: Option<&DemandKey>,
) {
    // The candidates are some of the entries, in the same order.
    let mut entries = entries.iter_mut();
    for candidate in candidates {
        let Some((_, entry)) = entries.find(|(key, _)| **key == candidate.key) else { break };
        if !candidate.has_claim {
            entry.blocked_since_ms = None;
        }

        let search = &mut entry.search;
        // A claim may be met before a sweep ends, and the demand's other tasks must then be planned again.
        search.visits = if candidate.has_claim { Visits::default() } else { candidate.visits };
        search.within_guarantee = candidate.within_guarantee;
        match candidate.scan {
            Some(Scan::ContinuesAt(cursor)) => search.cursor = cursor,
            Some(Scan::Finished) => search.cursor = 0,
            None => {}
        }

        let behind = || head.cloned().map_or(WaitReason::Offers, WaitReason::Behind);
        match candidate.reason {
            Some(reason) => search.reason = reason,
            None if candidate.is_skipped && search.reason != WaitReason::Offers => {}
            None => search.reason = behind(),
        }
    }
}

/// Returns the demands that have ceased to take offers while tasks were evicted for them.
pub(super) fn list_deserters(
    claims: &Claims,
    entries: &BTreeMap<DemandKey, Entry>,
    candidates: &[Candidate<'_>],
) -> BTreeSet<DemandKey> {
    let has_deserted = |key: &DemandKey| {
        entries.contains_key(key) && candidates.binary_search_by(|candidate| candidate.key.cmp(key)).is_err()
    };
    let evicting = claims.values().flatten().filter(|claim| claim.kind == ClaimKind::Evicting);
    evicting.map(|claim| &claim.key).filter(|key| has_deserted(key)).cloned().collect()
}
