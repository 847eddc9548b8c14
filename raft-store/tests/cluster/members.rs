//! Membership tests: joining, removal, address changes, lost data directories, and leaders that die during a change.

use std::time::Duration;

use tepui_raft_store::{
    BootstrapError, Expelled, HandOverError, JoinError, MembershipError, ProposeError, RaftStore,
};
use tepui_testkit::{WAIT_TIMEOUT, Wait};

use crate::harness::{Cluster, TIMEOUT, commands, wait_until};

/// Waits for a replica's fatal error and returns the reason.
async fn await_fatal(cluster: &Cluster, id: u64) -> (Option<Expelled>, String) {
    let mut fatal = cluster.store(id).fatal();
    let result = tokio::time::timeout(TIMEOUT, fatal.wait_for(Option::is_some)).await;
    let text = result.unwrap_or_else(|_| panic!("replica {id} did not stop")).unwrap().clone().unwrap();
    (cluster.store(id).expelled(), text)
}

fn expect_rejection(outcome: Result<(), MembershipError>) -> String {
    match outcome {
        Err(MembershipError::Refused(text)) => text,
        other => panic!("{other:?}"),
    }
}

/// Removes a member through the current leader, retrying as needed.
async fn remove(cluster: &Cluster, id: u64) {
    let wait = Wait::up_to(WAIT_TIMEOUT).every(Duration::from_millis(50));
    loop {
        let (leader, _) = cluster.leader().await;
        match cluster.store(leader).remove_member(id, TIMEOUT).await {
            Ok(()) => return,
            Err(MembershipError::Busy(_) | MembershipError::NotLeading { .. }) => {}
            // On a busy machine, the leader may not have heard from the running members recently.
            Err(MembershipError::Refused(text)) if text.contains("no majority would remain") => {}
            // An interrupted removal was completed meanwhile.
            Err(MembershipError::Refused(text)) if text.contains("not a member any more") => return,
            Err(e) => panic!("{e}"),
        }
        wait.retry(|| format!("replica {id} is still a member")).await.unwrap();
    }
}

/// Writes a command exactly once across leader changes: after an unknown outcome, checks whether it was applied before
/// retrying.
async fn write_exactly_once(cluster: &Cluster, text: &str) {
    loop {
        let (leader, lead) = cluster.leader().await;
        match cluster.store(leader).propose(&lead, text.to_owned().into()).await {
            Ok(_) => return,
            Err(ProposeError::NotLeading { .. }) => continue,
            Err(ProposeError::Unknown(_)) => {}
            Err(e) => panic!("{text}: {e}"),
        }
        // Once a leader serves a read, all proposals to earlier leaders are decided.
        let decided = loop {
            let (now, _) = cluster.leader().await;
            if cluster.store(now).await_read_index().await.is_ok() {
                break now;
            }
        };
        if cluster.applied(decided).iter().any(|(_, seen)| seen == text) {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn joining_replicas_get_node_ids_that_are_never_reused() {
    let mut cluster = Cluster::started(3, |config| config.keep_entries = 0).await;
    let mut expected = commands(0..20);
    for text in &expected {
        cluster.write(text).await;
    }
    let (leader, _) = cluster.leader().await;
    let follower = cluster.others(leader)[0];
    assert_eq!(cluster.join(follower, true).await, 4, "a follower redirects to the leader");
    assert_eq!(cluster.join(leader, true).await, 5);
    cluster.await_voters(&[1, 2, 3, 4, 5]).await;
    cluster.await_all_applied(&expected).await;

    // A restart with the same join configuration resumes normally.
    cluster.kill(5);
    cluster.start(5).await;
    cluster.await_all_applied(&expected).await;

    remove(&cluster, 5).await;
    assert_eq!(await_fatal(&cluster, 5).await.0, Some(Expelled::Removed));
    cluster.shutdown(5).await;
    cluster.await_voters(&[1, 2, 3, 4]).await;
    let (leader, _) = cluster.leader().await;
    for id in [5, 2] {
        let peer = cluster.peers()[&5].clone();
        expect_rejection(cluster.store(leader).add_member(id, peer, TIMEOUT).await);
    }

    // Used node IDs are stored in snapshots, so a replica that has only the snapshot knows them too.
    for id in 1..=4 {
        cluster.store(id).trigger_snapshot().await.unwrap();
        cluster.shutdown(id).await;
    }
    for id in 1..=4 {
        cluster.start(id).await;
    }
    expected.push("again".to_owned());
    cluster.write("again").await;
    cluster.await_all_applied(&expected).await;
    let (leader, _) = cluster.leader().await;
    assert_eq!(cluster.join(leader, true).await, 6, "node ID 5 is not reused");
    cluster.await_voters(&[1, 2, 3, 4, 6]).await;
    cluster.await_all_applied(&expected).await;
    assert_eq!(cluster.store(6).members().borrow().newest, 6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_stays_a_learner_until_it_is_promoted() {
    let mut cluster = Cluster::started(1, |_| {}).await;
    let id = cluster.join(1, false).await;
    let expected = commands(0..10);
    for text in &expected {
        cluster.write(text).await;
    }
    cluster.await_all_applied(&expected).await;
    cluster.await_voters(&[1]).await;
    cluster.store(1).promote_member(id, TIMEOUT).await.unwrap();
    cluster.await_voters(&[1, id]).await;
    assert!(expect_rejection(cluster.store(1).promote_member(id, TIMEOUT).await).contains("already a voter"));
    assert!(expect_rejection(cluster.store(1).promote_member(9, TIMEOUT).await).contains("not a member"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_lost_its_directory_cannot_reuse_its_node_id() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    let mut expected = commands(0..10);
    for text in &expected {
        cluster.write(text).await;
    }
    cluster.await_all_applied(&expected).await;
    let (leader, _) = cluster.leader().await;
    let victim = cluster.others(leader)[0];
    // Any later leader then knows the incarnations from the log.
    wait_until("the members to be bound", || is_bound(&cluster, leader).then_some(())).await;
    cluster.shutdown(victim).await;
    cluster.wipe(victim);
    cluster.start(victim).await;
    let (reason, text) = await_fatal(&cluster, victim).await;
    assert_eq!(reason, Some(Expelled::OtherFolder), "{text}");
    assert!(text.contains(&format!("replica {victim}")) && text.contains("lost"), "{text}");
    assert!(cluster.applied(victim).is_empty());
    assert_eq!(cluster.store(victim).cluster_id(), None, "the wiped replica adopted no cluster ID");
    cluster.shutdown(victim).await;

    // With the other follower down, the wiped replica must not count towards a majority.
    let other = cluster.others(leader)[0];
    cluster.kill(other);
    cluster.start(victim).await;
    assert_eq!(await_fatal(&cluster, victim).await.0, Some(Expelled::OtherFolder));
    cluster.shutdown(victim).await;
    cluster.start(other).await;

    // It rejoins with a new node ID.
    remove(&cluster, victim).await;
    let id = cluster.join(other, true).await;
    assert_eq!(id, 4);
    expected.push("after".to_owned());
    cluster.write("after").await;
    cluster.await_all_applied(&expected).await;
}

/// Returns whether the log records every member's incarnation, so that the reconciler is idle.
fn is_bound(cluster: &Cluster, leader: u64) -> bool {
    cluster.store(leader).members().borrow().bound
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_that_lost_its_directory_cannot_bootstrap_a_second_cluster() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    cluster.write("x").await;
    cluster.shutdown(1).await;
    cluster.wipe(1);
    cluster.start(1).await;
    let bootstrapped = cluster.store(1).bootstrap(cluster.peers()).await;
    assert!(matches!(bootstrapped, Err(BootstrapError::OtherCluster { .. })), "{bootstrapped:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_that_restarts_stops_without_disrupting_the_leader() {
    let mut cluster = Cluster::started(4, |_| {}).await;
    cluster.write("x").await;
    let (leader, lead) = cluster.leader().await;
    let removed = cluster.others(leader)[0];
    cluster.shutdown(removed).await;
    remove(&cluster, removed).await;
    cluster.await_voters(&cluster.others(removed)).await;
    cluster.start(removed).await;
    let (reason, text) = await_fatal(&cluster, removed).await;
    assert_eq!(reason, Some(Expelled::Removed), "{text}");
    assert!(text.contains("was removed"), "{text}");
    cluster.shutdown(removed).await;
    cluster.write("y").await;
    assert_eq!(cluster.leader().await, (leader, lead), "the leadership is unaffected");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_that_would_leave_no_majority_are_rejected() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    cluster.write("x").await;
    let (leader, _) = cluster.leader().await;
    let [dead, alive] = cluster.others(leader)[..] else { panic!() };
    cluster.kill(dead);
    let store = cluster.store(leader).clone();
    wait_until("it to be reported as unreachable", || (store.status().silent == [dead]).then_some(())).await;
    let text = expect_rejection(store.remove_member(alive, TIMEOUT).await);
    assert!(text.contains("no majority") && text.contains(&format!("unreachable: {dead}")), "{text}");
    store.remove_member(dead, TIMEOUT).await.unwrap();
    store.remove_member(alive, TIMEOUT).await.unwrap();
    let text = expect_rejection(store.remove_member(leader, TIMEOUT).await);
    assert!(text.contains("only voter"), "{text}");
    cluster.write("alone").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_to_the_requested_voter() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    let learner = cluster.join(1, false).await;
    for _ in 0..3 {
        cluster.write("x").await;
        let (old, _) = cluster.leader().await;
        for id in [1, 2, 3].into_iter().filter(|id| *id != old) {
            let (old, _) = cluster.leader().await;
            if id != old {
                assert_eq!(cluster.store(old).hand_over_to(id, TIMEOUT).await.unwrap(), id);
                assert_eq!(cluster.leader().await.0, id);
            }
        }
    }
    let (leader, lead) = cluster.leader().await;
    for (to, expected) in [(leader, "already the leader"), (learner, "no vote"), (77, "not a member")] {
        match cluster.store(leader).hand_over_to(to, TIMEOUT).await {
            Err(HandOverError::Unfit { to: named, reason }) => {
                assert!(named == to && reason.contains(expected), "{reason}");
            }
            other => panic!("{other:?}"),
        }
    }
    assert_eq!(cluster.leader().await, (leader, lead));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_can_change_its_address() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    let mut expected = commands(0..5);
    for text in &expected {
        cluster.write(text).await;
    }
    let (leader, _) = cluster.leader().await;
    let mover = cluster.others(leader)[0];
    cluster.shutdown(mover).await;
    let new_peer = cluster.change_address(mover);
    let taken = cluster.peers()[&leader].clone();
    assert!(
        expect_rejection(cluster.store(leader).relocate_member(mover, taken, TIMEOUT).await)
            .contains("address of")
    );
    cluster.store(leader).relocate_member(mover, new_peer.clone(), TIMEOUT).await.unwrap();
    cluster.start(mover).await;
    expected.push("moved".to_owned());
    cluster.write("moved").await;
    cluster.await_all_applied(&expected).await;
    // All replicas keep the new address across a full restart.
    for id in 1..=3 {
        cluster.shutdown(id).await;
    }
    for id in 1..=3 {
        cluster.start(id).await;
    }
    expected.push("again".to_owned());
    cluster.write("again").await;
    cluster.await_all_applied(&expected).await;
    for id in 1..=3 {
        assert_eq!(cluster.store(id).members().borrow().list[&mover].peer, new_peer);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_duplicate_address_is_rejected_with_a_hint() {
    let cluster = Cluster::started(1, |_| {}).await;
    cluster.write("x").await;
    let dir = tempfile::tempdir().unwrap();
    let peer = cluster.peers()[&1].clone();
    let claimed =
        RaftStore::claim(dir.path(), peer.clone(), std::slice::from_ref(&peer.peer_addr), None, TIMEOUT)
            .await;
    let Err(JoinError::Refused(text)) = claimed else { panic!("{claimed:?}") };
    assert!(text.contains("address of replica 1") && text.contains("remove it first"), "{text}");
    let unreachable = ["127.0.0.1:1".to_owned()];
    let claimed = RaftStore::claim(dir.path(), peer, &unreachable, None, Duration::from_millis(700)).await;
    let Err(JoinError::NoAnswer { last, .. }) = claimed else { panic!("{claimed:?}") };
    assert!(last.contains("127.0.0.1:1"), "{last}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_interrupted_by_the_leaders_death_is_completed() {
    let mut cluster = Cluster::started(5, |_| {}).await;
    cluster.write("x").await;
    // Until then the initial membership and its bindings are changes in progress, which the witness would report.
    wait_until("the members to be bound", || (1..=5).all(|id| is_bound(&cluster, id)).then_some(())).await;
    cluster.await_voters(&[1, 2, 3, 4, 5]).await;
    let (leader, _) = cluster.leader().await;
    let [witness, second, third, leaving] = cluster.others(leader)[..] else { panic!() };

    // Three die but briefly still count as reachable. The change reaches two of the four remaining voters, so it cannot
    // commit.
    for id in [second, third, leaving] {
        cluster.kill(id);
    }
    let store = cluster.store(leader).clone();
    let mut changing = tokio::task::JoinSet::new();
    changing.spawn(async move { store.remove_member(leaving, TIMEOUT).await });
    wait_until("the change in the log", || cluster.store(witness).status().changing.then_some(())).await;
    cluster.kill(leader);
    changing.shutdown().await;

    // These two cannot elect a leader without the witness, whose log is longer.
    cluster.start(second).await;
    cluster.start(third).await;
    wait_until("the witness to become the leader", || cluster.leading().filter(|(id, _)| *id == witness))
        .await;
    cluster.start(leaving).await;
    assert_eq!(await_fatal(&cluster, leaving).await.0, Some(Expelled::Removed));
    cluster.shutdown(leaving).await;

    cluster.start(leader).await;
    let mut rest = [leader, witness, second, third];
    rest.sort_unstable();
    cluster.await_voters(&rest).await;
    cluster.write("whole").await;
}

/// Kills leaders at varying points of a membership change. The result is always the old or the new membership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn membership_changes_are_atomic_across_leader_crashes() {
    let mut cluster = Cluster::started(5, |config| {
        config.timing =
            tepui_raft_store::Timing { heartbeat_ms: 50, election_min_ms: 250, election_max_ms: 500 };
    })
    .await;
    let mut expected = Vec::new();
    let spare = cluster.join(1, true).await;
    cluster.await_voters(&[1, 2, 3, 4, 5, spare]).await;
    let mut leaving = spare;
    for round in 0..6u64 {
        let text = format!("command-{round}");
        write_exactly_once(&cluster, &text).await;
        expected.push(text);
        let (leader, _) = cluster.leader().await;
        if leader == leaving {
            let to = cluster.others(leader)[0];
            if let Err(error) = cluster.store(leader).hand_over_to(to, TIMEOUT).await {
                // It completed its own removal, which an earlier leader had started.
                assert!(error.to_string().contains("removed during the transfer"), "{error}");
                let removed =
                    || cluster.leading().filter(|(now, _)| !cluster.voters(*now).contains(&leaving));
                wait_until("a leader without it", removed).await;
            }
            continue;
        }
        let store = cluster.store(leader).clone();
        let mut changing = tokio::task::JoinSet::new();
        changing.spawn(async move { store.remove_member(leaving, TIMEOUT).await });
        // The delay ranges from before the first entry of the change to after its last.
        tokio::time::sleep(Duration::from_millis(round * 2)).await;
        cluster.kill(leader);
        changing.shutdown().await;
        cluster.leader().await;
        cluster.start(leader).await;
        // A partial change is completed automatically. If nothing of it survived, it can be repeated.
        let (now, _) = cluster.leader().await;
        wait_until("the change to complete", || (!cluster.store(now).status().changing).then_some(())).await;
        let (now, _) = cluster.leader().await;
        if cluster.voters(now).contains(&leaving) {
            if now == leaving {
                continue;
            }
            remove(&cluster, leaving).await;
        }
        cluster.shutdown(leaving).await;
        let (now, _) = cluster.leader().await;
        let next = cluster.join(now, true).await;
        assert!(next > leaving);
        leaving = next;
        cluster.await_voters(&[1, 2, 3, 4, 5, next]).await;
    }
    expected.push("last".to_owned());
    // As in the loop, the leadership may still be changing.
    write_exactly_once(&cluster, "last").await;

    // If the spare led the last round, it may have completed its own removal. Then it gets no more entries.
    let is_removed = || !cluster.voters(1).contains(&leaving);
    let has_caught_up = || cluster.applied(leaving).len() == expected.len();
    wait_until("the spare to catch up or to be removed", || (has_caught_up() || is_removed()).then_some(()))
        .await;
    if is_removed() {
        cluster.shutdown(leaving).await;
        cluster.await_voters(&[1, 2, 3, 4, 5]).await;
    }

    cluster.await_all_applied(&expected).await;
}
