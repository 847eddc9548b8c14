//! Feature level watcher: reports the lowest feature level among the voters to the core whenever it exceeds the
//! cluster's.
//!
//! An unresponsive voter blocks the raise, because it may come back running a different build.

use std::sync::Arc;
use std::time::Duration;

use tepui_raft_store::Status;
use tepui_scheduler_core::registry::FEATURE_LEVEL;
use tokio_util::sync::CancellationToken;

use crate::replication::applied_state::AppliedState;
use crate::replication::replica::Replica;
use crate::runtime::handle::EventLoopHandle;

/// Poll interval during an upgrade, when raising the level is not urgent.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Poll interval of a new cluster. Until its first raise, it refuses newer requests and does not count usage.
const NEW_CLUSTER_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Polls until `stop` is cancelled, or the cluster has the level of this build.
pub(crate) async fn watch(
    applied_state: Arc<AppliedState>,
    replica: Arc<dyn Replica>,
    handle: EventLoopHandle,
    stop: CancellationToken,
) {
    loop {
        let level = applied_state.latest().registry.feature_level;
        if level >= FEATURE_LEVEL {
            return;
        }

        let interval = if level == 0 { NEW_CLUSTER_POLL_INTERVAL } else { POLL_INTERVAL };
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(interval) => {}
        }

        // Only the leading master has a local view.
        if applied_state.local().is_none() {
            continue;
        }

        let lowest = lowest_voter_level(&replica.status()).unwrap_or_default();
        if lowest > applied_state.latest().registry.feature_level
            && handle.set_voter_level(lowest).await.is_err()
        {
            return;
        }
    }
}

/// Returns the lowest feature level among the voters, or `None` if any voter is unresponsive or its level is unknown.
fn lowest_voter_level(status: &Status) -> Option<u32> {
    let voters = status.members.iter().filter(|(_, (_, votes))| *votes);
    let level = |id: &u64| if status.silent.contains(id) { None } else { status.levels.get(id).copied() };
    voters.map(|(id, _)| level(id)).min().flatten()
}

#[cfg(test)]
mod tests {
    use tepui_raft_store::Peer;

    use super::*;

    #[test]
    fn the_lowest_level_considers_all_voters_and_only_voters() {
        let status = |voters: &[u64], levels: &[(u64, u32)]| Status {
            members: (1..=3).map(|id| (id, (Peer::default(), voters.contains(&id)))).collect(),
            levels: levels.iter().copied().collect(),
            ..Status::default()
        };
        for (voters, levels, expected) in [
            (&[1, 2, 3][..], &[(1, 2), (2, 3), (3, 2)][..], Some(2)),
            (&[1, 2, 3], &[(1, 2), (2, 3)], None),
            (&[1, 2], &[(1, 2), (2, 3)], Some(2)),
            (&[1, 2], &[(1, 2), (2, 3), (3, 0)], Some(2)),
            (&[1, 2, 3], &[(1, 2), (2, 3), (3, 0)], Some(0)),
            (&[], &[(1, 2)], None),
        ] {
            assert_eq!(lowest_voter_level(&status(voters, levels)), expected, "{voters:?} {levels:?}");
        }
        // An unresponsive voter's last reported level may not apply to the build that comes back.
        let levels = [(1, 2), (2, 2), (3, 2)];
        for (voters, expected) in [(&[1, 2, 3][..], None), (&[1, 2], Some(2))] {
            let unresponsive = Status { silent: vec![3], ..status(voters, &levels) };
            assert_eq!(lowest_voter_level(&unresponsive), expected, "{voters:?}");
        }
    }
}
