//! Tests of normal operation: elections, replication, restarts, leadership transfer and membership changes.

use std::os::unix::fs::PermissionsExt;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tepui_raft_store::{BootstrapError, HandOverError, Leadership, MembershipError, OpenError, ProposeError};

use crate::harness::{Cluster, TIMEOUT, commands, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_elect_replicate_and_survive_the_death_of_their_leader() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    let expected = commands(0..30);
    for (number, text) in expected.iter().enumerate() {
        let applied = cluster.write(text).await;
        assert_eq!(applied.answer, (number + 1).to_string());
    }
    cluster.await_all_applied(&expected).await;
    let id = cluster.store(1).cluster_id();
    assert!(id.is_some());
    assert!((2..=3).all(|other| cluster.store(other).cluster_id() == id), "one cluster id everywhere");

    let (old, old_lead) = cluster.leader().await;
    let followers = cluster.others(old);
    wait_until("followers to know the leader", || {
        followers.iter().all(|id| knows_leader(&cluster, *id, old)).then_some(())
    })
    .await;
    cluster.kill(old);
    let (new, new_lead) = cluster.leader().await;
    assert_ne!(new, old);
    assert!((new_lead.term, new) > (old_lead.term, old), "leaders are strictly ordered");
    let expected = commands(0..31);
    cluster.write(&expected[30]).await;

    cluster.start(old).await;
    cluster.await_all_applied(&expected).await;
    let applied = cluster.applied(new);
    assert!(
        cluster.running.keys().all(|id| cluster.applied(*id) == applied),
        "same commands at the same indexes"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_are_proposed_together_keep_their_order_and_have_their_own_outcomes() {
    let cluster = Cluster::started(1, |config| config.max_command_bytes = 1 << 10).await;
    let (id, lead) = cluster.leader().await;
    let expected = commands(0..3);
    let mut group: Vec<Bytes> = expected.iter().cloned().map(Bytes::from).collect();
    group.insert(1, Bytes::from(vec![b'x'; 2 << 10]));

    let mut outcomes = futures::future::join_all(cluster.store(id).propose_all(&lead, group)).await;
    assert!(matches!(outcomes.remove(1), Err(ProposeError::TooLarge { .. })));
    let answers: Vec<_> = outcomes.into_iter().map(|outcome| outcome.unwrap().answer).collect();
    assert_eq!(answers, ["1", "2", "3"]);
    cluster.await_all_applied(&expected).await;
}

fn knows_leader(cluster: &Cluster, id: u64, leader: u64) -> bool {
    let expected = cluster.peers()[&leader].clone();
    matches!(&*cluster.store(id).leadership().borrow(),
        Leadership::Following { leader: Some((known, peer)) } if *known == leader && *peer == expected)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_keeps_its_state_across_restarts() {
    let mut cluster = Cluster::started(1, |_| {}).await;
    let mode = std::fs::metadata(cluster.data_dir(1)).unwrap().permissions().mode();
    assert_eq!(mode & 0o077, 0, "only the owner may access the data directory");
    let expected = commands(0..20);
    for text in &expected[..10] {
        cluster.write(text).await;
    }
    cluster.kill(1);
    cluster.start(1).await;
    cluster.await_all_applied(&expected[..10]).await;
    for text in &expected[10..] {
        cluster.write(text).await;
    }
    cluster.shutdown(1).await;
    // A graceful shutdown releases the directory immediately.
    cluster.try_start(1).await.unwrap();
    cluster.await_all_applied(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_bootstrapped_once() {
    let mut cluster = Cluster::new(3, |_| {});
    for id in 1..=3 {
        cluster.start(id).await;
    }
    assert_eq!(cluster.store(1).cluster_id(), None);
    let members = cluster.peers();
    let only_others = members.clone().split_off(&2);
    assert!(matches!(cluster.store(1).bootstrap(only_others).await, Err(BootstrapError::Members(_))));
    let id = cluster.store(1).bootstrap(members.clone()).await.unwrap();
    cluster.write("x").await;
    // The write needs only a majority, so the third replica may not have stored the cluster ID yet.
    cluster.await_all_applied(&["x".to_owned()]).await;
    for replica in 1..=3 {
        match cluster.store(replica).bootstrap(members.clone()).await {
            Err(BootstrapError::AlreadyBootstrapped { cluster_id }) => assert_eq!(cluster_id, id),
            other => panic!("replica {replica}: {other:?}"),
        }
    }
    cluster.shutdown(2).await;
    cluster.start(2).await;
    assert_eq!(cluster.store(2).cluster_id(), Some(id), "the cluster ID survives a restart");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proposals_keep_the_order_in_which_they_were_made() {
    let cluster = Cluster::started(3, |_| {}).await;
    let (id, lead) = cluster.leader().await;
    let expected = commands(0..3000);
    let all: Vec<_> =
        expected.iter().map(|text| cluster.store(id).propose(&lead, Bytes::from(text.clone()))).collect();
    // Await in reverse, to show that the log order is the call order.
    let mut indexes = Vec::new();
    for proposal in all.into_iter().rev() {
        indexes.push(proposal.await.unwrap().index);
    }
    assert!(indexes.windows(2).all(|pair| pair[0] > pair[1]));
    cluster.await_all_applied(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_stale_and_follower_proposals_are_rejected() {
    let cluster = Cluster::started(3, |config| config.max_command_bytes = 1000).await;
    let (id, lead) = cluster.leader().await;
    let big = Bytes::from(vec![b'x'; 1001]);
    assert!(matches!(
        cluster.store(id).propose(&lead, big).await,
        Err(ProposeError::TooLarge { bytes: 1001, limit: 1000 })
    ));
    let mut stale = lead.clone();
    stale.serial += 1;
    assert!(matches!(
        cluster.store(id).propose(&stale, Bytes::from_static(b"x")).await,
        Err(ProposeError::NotLeading { .. })
    ));
    for follower in cluster.others(id) {
        let rejected = cluster.store(follower).propose(&lead, Bytes::from_static(b"x")).await;
        assert!(matches!(rejected, Err(ProposeError::NotLeading { .. })), "{rejected:?}");
        assert!(cluster.store(follower).read_barrier(&lead).await.is_err());
    }
    let applied = cluster.write("y").await;
    assert!(cluster.store(id).read_barrier(&lead).await.unwrap() >= applied.index);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_transferred_without_losing_a_command() {
    let cluster = Cluster::started(3, |_| {}).await;
    let mut expected = Vec::new();
    let mut terms = Vec::new();
    for round in 0..6 {
        let text = format!("command-{round}");
        cluster.write(&text).await;
        expected.push(text);
        let (old, lead) = cluster.leader().await;
        terms.push(lead.term);
        for follower in cluster.others(old) {
            let rejected = cluster.store(follower).hand_over(TIMEOUT).await;
            assert!(matches!(rejected, Err(HandOverError::NotLeading { .. })), "{rejected:?}");
        }
        let new = cluster.store(old).hand_over(TIMEOUT).await.unwrap();
        assert_ne!(new, old);
        let late = cluster.store(old).propose(&lead, Bytes::from_static(b"late")).await;
        assert!(matches!(late, Err(ProposeError::NotLeading { .. })), "{late:?}");
        let (leader, _) = cluster.leader().await;
        assert_eq!(leader, new);
    }
    cluster.await_all_applied(&expected).await;
    assert!(terms.windows(2).all(|pair| pair[0] < pair[1]), "{terms:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_replica_cannot_transfer_leadership() {
    let cluster = Cluster::started(1, |_| {}).await;
    let (_, lead) = cluster.leader().await;
    assert!(matches!(cluster.store(1).hand_over(TIMEOUT).await, Err(HandOverError::NoCandidate)));
    assert_eq!(cluster.leader().await.1, lead, "it did not stop leading");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_can_be_added_and_removed() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    let mut expected = commands(0..10);
    for text in &expected {
        cluster.write(text).await;
    }
    let (leader, _) = cluster.leader().await;
    let peer = cluster.add_peer(4);
    cluster.start(4).await;
    cluster.store(leader).add_member(4, peer.clone(), TIMEOUT).await.unwrap();
    cluster.await_applied(4, &expected).await;
    let again = cluster.store(leader).add_member(4, peer, TIMEOUT).await;
    assert!(matches!(again, Err(MembershipError::Refused(_))), "{again:?}");

    let gone = *cluster.others(leader).first().unwrap();
    let mut members = cluster.store(4).members();
    let entered = members.wait_for(|members| members.list.get(&4).is_some_and(|member| member.voter));
    let list = tokio::time::timeout(TIMEOUT, entered).await.unwrap().unwrap().list.clone();
    assert_eq!(list.keys().copied().collect::<Vec<_>>(), [1, 2, 3, 4]);
    assert_eq!(list[&2].peer, cluster.peers()[&2]);
    cluster.store(leader).remove_member(gone, TIMEOUT).await.unwrap();
    let left = members.wait_for(|members| !members.list.contains_key(&gone));
    assert!(tokio::time::timeout(TIMEOUT, left).await.unwrap().unwrap().index.is_some());
    cluster.shutdown(gone).await;
    expected.push("after".to_owned());
    cluster.write("after").await;
    cluster.await_all_applied(&expected).await;
    let status = cluster.store(leader).status();
    assert!(!status.members.contains_key(&gone));
    assert!(status.members[&4].1, "it votes");
    let myself = cluster.store(leader).remove_member(leader, TIMEOUT).await;
    assert!(matches!(myself, Err(MembershipError::Refused(_))), "{myself:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_status_reports_role_progress_and_members() {
    let cluster = Cluster::started(3, |_| {}).await;
    let applied = cluster.write("x").await;
    let (id, lead) = cluster.leader().await;
    let status = wait_until("the followers to catch up", || {
        let status = cluster.store(id).status();
        let all = status.replication.values().all(|matched| *matched >= Some(applied.index));
        (all && status.replication.len() == 3 && status.applied_index >= Some(applied.index))
            .then_some(status)
    })
    .await;
    assert_eq!((status.node_id, status.role.as_str(), status.term), (id, "leader", lead.term));
    assert_eq!((status.leader, status.leader_peer), (Some(id), cluster.peers().get(&id).cloned()));
    assert!(
        status.committed_index >= status.applied_index && status.last_log_index >= status.committed_index
    );
    assert_eq!(status.members.len(), 3);
    assert!(status.members.values().all(|(_, votes)| *votes));
    assert!(status.last_quorum_contact_ms.is_some());
    let follower = cluster.store(cluster.others(id)[0]).status();
    assert_eq!((follower.role.as_str(), follower.leader), ("follower", Some(id)));
    assert_eq!(follower.last_quorum_contact_ms, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_closed_store_returns_errors() {
    let cluster = Cluster::started(1, |_| {}).await;
    let (_, lead) = cluster.leader().await;
    let store = cluster.store(1).clone();
    store.shutdown().await;
    store.shutdown().await;
    assert!(store.propose(&lead, Bytes::from_static(b"x")).await.is_err());
    assert!(store.read_barrier(&lead).await.is_err());
    assert!(store.trigger_snapshot().await.is_err());
    assert!(store.hand_over(Duration::from_millis(10)).await.is_err());
    assert!(store.bootstrap(cluster.peers()).await.is_err());
    assert_eq!(*store.fatal().borrow(), None, "shutdown is not a fatal error");
    assert!(matches!(&*store.leadership().borrow(), Leadership::Following { .. }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn open_rejects_invalid_timers_a_locked_directory_and_a_used_port() {
    let mut cluster = Cluster::new(2, |config| config.timing.heartbeat_ms = 400);
    assert!(matches!(cluster.try_start(1).await, Err(OpenError::Config(_))));
    let mut cluster = Cluster::new(2, |_| {});
    cluster.start(1).await;
    assert!(matches!(cluster.try_start(1).await, Err(OpenError::InUse { .. })));
    let taken = std::net::TcpListener::bind(cluster.config(2).peer_listen).unwrap();
    assert!(matches!(cluster.try_start(2).await, Err(OpenError::Listen { .. })));
    drop(taken);
    cluster.start(2).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_serves_linearizable_reads_and_reports_staleness() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    let (leader, _) = cluster.leader().await;
    for number in 0..20 {
        let written = cluster.write(&format!("entry {number}")).await;
        for id in 1..=3 {
            let applied = cluster.store(id).await_read_index().await.unwrap();
            assert!(applied >= written.index, "replica {id}: {applied} of {}", written.index);
            assert_eq!(cluster.applied(id).len(), number + 1, "replica {id}");
        }
    }
    let current = |id| cluster.store(id).age().is_some_and(|age| age < TIMEOUT);
    wait_until("all replicas to be up to date", || (1..=3).all(current).then_some(())).await;

    let (survivor, other) = (cluster.others(leader)[0], cluster.others(leader)[1]);
    cluster.kill(leader);
    cluster.kill(other);
    assert!(cluster.store(survivor).await_read_index().await.is_err(), "there is no leader");
    let age = cluster.store(survivor).age();
    wait_until("the staleness to grow", || (cluster.store(survivor).age() > age).then_some(())).await;

    let restarted_at = Instant::now();
    cluster.start(other).await;
    cluster.leader().await;
    let is_confirmed = || {
        // Read first, so that a contact from before the restart is always older.
        let since_restart = restarted_at.elapsed();
        cluster.store(survivor).age().is_some_and(|age| age < since_restart)
    };
    wait_until("the staleness to count from the new leadership", || is_confirmed().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_serves_only_peer_queries_addressed_to_it() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    let expected = commands(0..3);
    for text in &expected {
        cluster.write(text).await;
    }
    cluster.await_all_applied(&expected).await;
    let peers = cluster.peers();
    let query = Bytes::from_static(b"how many");
    for (from, to) in [(1, 2), (2, 3), (3, 1)] {
        let response = cluster.store(from).ask(to, peers[&to].clone(), query.clone(), TIMEOUT).await;
        assert_eq!(response.unwrap(), "how many after 3");
    }
    // A query addressed to another replica is rejected, and a query to a dead replica fails.
    let mistaken = cluster.store(1).ask(3, peers[&2].clone(), query.clone(), TIMEOUT).await;
    assert!(mistaken.unwrap_err().to_string().contains("403"));
    cluster.kill(2);
    assert!(cluster.store(1).ask(2, peers[&2].clone(), query, Duration::from_secs(2)).await.is_err());
}
