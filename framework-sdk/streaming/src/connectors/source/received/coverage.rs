//! Coverage: what a listing proves about the zones of the replicas, and about disks that left without a handover. Pure.

use std::collections::BTreeSet;

use super::discovery::WalListing;
use super::replication::{WalReplicas, original_disks};
use crate::storage::wal::endpoint::WalEndpoint;
use crate::storage::wal::roster::{Absence, Roster};

/// Updates which disks have all their WALs in another zone too. A disk that was not listed keeps its state.
pub(super) fn update_spread(roster: &mut Roster, listing: &WalListing) {
    let absent = roster.absent.iter().map(|absent| &absent.disk);
    let unlisted = BTreeSet::from_iter(listing.unreachable.iter().chain(absent).map(|disk| &disk.id));
    roster.spread.retain(|id| unlisted.contains(id));

    let confined = listing.wals.iter().filter(|(name, replicas)| !spans_zones(name, replicas, listing));
    let confined =
        BTreeSet::from_iter(confined.flat_map(|(_, replicas)| replicas.endpoints()).map(|disk| &disk.id));
    for disk in &listing.reachable {
        let has_other_zone = listing.reachable.iter().any(|other| other.is_in_other_zone(disk));
        if has_other_zone && !disk.needs_own_zone && !confined.contains(&disk.id) {
            roster.spread.insert(disk.id.clone());
        }
    }
}

fn spans_zones(name: &str, replicas: &WalReplicas, listing: &WalListing) -> bool {
    // A WAL that is being created or deleted may be listed on only one of its disks.
    let original = listing.reachable.iter().filter(|disk| original_disks(name).any(|id| id == disk.id));
    let zones = replicas.endpoints().chain(original).filter_map(|disk| disk.zone.as_ref());
    BTreeSet::from_iter(zones).len() > 1
}

/// Forgets the absent disks once all that they held is known to have its replicas elsewhere.
pub(super) fn update_absent(roster: &mut Roster, listing: &WalListing, copies: u64) {
    let unread =
        Vec::from_iter(listing.unreachable.iter().chain(roster.absent.iter().map(|absent| &absent.disk)));
    roster.restored.retain(|id| unread.iter().any(|disk| disk.id == *id));

    for absent in roster.absent.iter_mut().filter(|absent| absent.cause == Absence::Missing) {
        let mut holders = listing.wals.values().flat_map(WalReplicas::endpoints);
        if holders.any(|holder| holder.lacks.contains(&absent.disk.id)) {
            absent.cause = Absence::Replaced;
        }
    }

    let is_listed = |disk: &WalEndpoint| {
        listing.reachable.iter().chain(&listing.unreachable).any(|listed| listed.id == disk.id)
    };

    // A listing that still includes an absent disk is older than the roster.
    let is_outdated = roster.absent.iter().any(|absent| is_listed(&absent.disk));
    if !is_outdated && has_all_replicas(roster, listing, copies) {
        for absent in std::mem::take(&mut roster.absent) {
            roster.gone_agents.retain(|agent| *agent != absent.disk.agent);
        }
    }
}

/// Updates which unreachable disks the job can do without. They stay in the roster, because they may return with WALs
/// that must not be read again.
pub(super) fn update_redundant(roster: &mut Roster, listing: &WalListing, copies: u64) {
    roster.redundant.clear();
    if has_all_replicas(roster, listing, copies) {
        roster.redundant.extend(listing.unreachable.iter().map(|disk| disk.id.clone()));
    }
}

/// Returns whether the reachable disks have every WAL, each with all its replicas.
fn has_all_replicas(roster: &Roster, listing: &WalListing, copies: u64) -> bool {
    let absent = roster.absent.iter().map(|absent| &absent.disk);
    let writable = listing.list_writable();
    let is_restored = |replicas: &WalReplicas| replicas.is_being_written() || replicas.is_safe_on(&writable);

    !listing.reachable.is_empty()
        && !roster.may_hold_all_copies(absent.chain(&listing.unreachable), copies)
        && listing.wals.values().all(is_restored)
}

/// Describes the disks that hold the job up. Only the masters can tell whether an agent of theirs is lost.
pub(super) fn describe_unreachable(
    disks: &[WalEndpoint],
    unknown_agents: &BTreeSet<String>,
    holds_watermark: bool,
) -> String {
    let hosts = Vec::from_iter(disks.iter().map(WalEndpoint::describe_host)).join(", ");
    let windows = if holds_watermark { "; no window closes until they return" } else { "" };
    let mut text = format!(
        "the WALs on these agents are unreachable: {hosts}{windows}; check those hosts and `tepui status`"
    );

    let unknown = Vec::from_iter(
        disks.iter().map(|disk| disk.agent.as_str()).filter(|agent| unknown_agents.contains(*agent)),
    );
    if !unknown.is_empty() {
        text.push_str(&format!(
            "; only if the disk of agent {} is lost for good, list it in `source.retired_agents`",
            unknown.join(" or ")
        ));
    }
    text
}

/// Returns a warning if acknowledged records may have been only on absent disks.
pub(super) fn describe_absent(roster: &Roster, copies: u64) -> Option<String> {
    if !roster.may_hold_all_copies(roster.absent.iter().map(|absent| &absent.disk), copies) {
        return None;
    }

    let mut ids = Vec::new();
    let mut causes = Vec::new();
    for absent in &roster.absent {
        let WalEndpoint { id, agent, dir, .. } = &absent.disk;
        ids.push(id);
        causes.push(match (absent.cause, dir) {
            (Absence::Gone, _) => format!("agent {agent} is marked gone"),
            (_, Some(dir)) => format!("agent {agent} has lost {}", dir.display()),
            (_, None) => format!("agent {agent} has lost its WAL directory"),
        });
    }

    let restore = match roster.missing_disks().next() {
        Some(_) => "stop the stream, mount or restore its WAL directories and submit it again, or ",
        None => "",
    };
    Some(format!(
        "acknowledged records may be missing; {restore}give them up by adding {ids:?} to \
         `source.retired_agents`: {}",
        causes.join(", ")
    ))
}
