//! Fault tests: a leader that loses its quorum, and leaders that die under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use tepui_raft_store::{Leadership, ProposeError};
use tepui_testkit::scale;

use crate::harness::{Cluster, commands, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_quorum_steps_down_and_the_cluster_recovers_with_it() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    cluster.write("before").await;
    let (leader, lead) = cluster.leader().await;
    let others = cluster.others(leader);
    for id in &others {
        cluster.shutdown(*id).await;
    }
    let store = cluster.store(leader).clone();
    let stuck = store.propose(&lead, Bytes::from_static(b"stuck"));
    let mut leadership = store.leadership();
    let following = leadership.wait_for(|l| matches!(l, Leadership::Following { .. }));
    tokio::time::timeout(crate::harness::TIMEOUT, following).await.expect("it must stop leading").unwrap();
    let outcome = stuck.await;
    assert!(
        matches!(outcome, Err(ProposeError::Unknown(_) | ProposeError::NotLeading { .. })),
        "resolved when the leadership ended: {outcome:?}"
    );
    let rejected = store.propose(&lead, Bytes::from_static(b"late")).await;
    assert!(matches!(rejected, Err(ProposeError::NotLeading { .. })), "{rejected:?}");
    assert!(store.read_barrier(&lead).await.is_err());

    for id in &others {
        cluster.start(*id).await;
    }
    let (again, next) = cluster.leader().await;
    if again == leader {
        assert!(next.serial > lead.serial);
    }
    let last = cluster.write("after").await;
    for id in cluster.running.keys() {
        wait_until("the last command", || (cluster.applied(*id).last()?.0 == last.index).then_some(())).await;
    }
    let seen = cluster.applied(leader);
    assert!(!seen.iter().any(|(_, text)| text == "late"), "a rejected command was applied: {seen:?}");
}

/// Writes commands one at a time until stopped. Returns the acknowledged and the rejected commands.
async fn writer(
    cluster: Arc<tokio::sync::RwLock<Cluster>>,
    name: u32,
    stop: Arc<AtomicBool>,
) -> (Vec<String>, Vec<String>) {
    let (mut acknowledged, mut rejected) = (Vec::new(), Vec::new());
    let mut number = 0;
    while !stop.load(Ordering::Relaxed) {
        let text = format!("{name}/{number}");
        number += 1;
        let proposal = {
            let cluster = cluster.read().await;
            cluster.leading().map(|(id, lead)| cluster.store(id).propose(&lead, Bytes::from(text.clone())))
        };
        match proposal {
            None => tokio::time::sleep(Duration::from_millis(10)).await,
            Some(proposal) => match proposal.await {
                Ok(_) => acknowledged.push(text),
                Err(ProposeError::NotLeading { .. }) => rejected.push(text),
                Err(_) => {}
            },
        }
    }
    (acknowledged, rejected)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_commands_survive_failovers_and_rejected_ones_never_apply() {
    let cluster = Cluster::started(3, |config| {
        config.timing =
            tepui_raft_store::Timing { heartbeat_ms: 50, election_min_ms: 250, election_max_ms: 500 };
        config.snapshot_every_entries = 300;
        config.keep_entries = 50;
    })
    .await;
    let cluster = Arc::new(tokio::sync::RwLock::new(cluster));
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = tokio::task::JoinSet::new();
    for name in 0..4 {
        writers.spawn(writer(Arc::clone(&cluster), name, Arc::clone(&stop)));
    }
    for round in 0..5 {
        tokio::time::sleep(Duration::from_millis(400)).await;
        let (leader, _) = cluster.read().await.leader().await;
        if round % 2 == 0 {
            cluster.write().await.kill(leader);
            let (new, _) = cluster.read().await.leader().await;
            assert_ne!(new, leader);
            cluster.write().await.start(leader).await;
        } else {
            let store = cluster.read().await.store(leader).clone();
            store.hand_over(crate::harness::TIMEOUT).await.unwrap();
        }
    }
    stop.store(true, Ordering::Relaxed);
    let outcomes = writers.join_all().await;
    let cluster = cluster.read().await;
    let last = cluster.write("last").await;
    for id in cluster.running.keys() {
        wait_until("all to catch up", || (cluster.applied(*id).last()?.0 >= last.index).then_some(())).await;
    }
    let seen = cluster.applied(1);
    assert!(cluster.running.keys().all(|id| cluster.applied(*id) == seen), "the same everywhere");
    let all: std::collections::BTreeMap<&str, u32> =
        seen.iter().fold(std::collections::BTreeMap::new(), |mut counts, (_, text)| {
            *counts.entry(text.as_str()).or_default() += 1;
            counts
        });
    for (acknowledged, rejected) in &outcomes {
        assert!(!acknowledged.is_empty());
        for text in acknowledged {
            assert_eq!(all.get(text.as_str()), Some(&1), "{text} was acknowledged");
        }
        for text in rejected {
            assert_eq!(all.get(text.as_str()), None, "{text} was rejected");
        }
    }
}

/// Checks that a write commits promptly after each of many leadership transfers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commits_never_stall_after_a_change_of_leader() {
    let cluster = Cluster::started(3, |config| {
        config.timing =
            tepui_raft_store::Timing { heartbeat_ms: 50, election_min_ms: 250, election_max_ms: 500 };
    })
    .await;
    let expected = commands(0..scale(10, 60));
    for text in &expected {
        cluster.write(text).await;
        let (leader, _) = cluster.leader().await;
        cluster.store(leader).hand_over(crate::harness::TIMEOUT).await.unwrap();
    }
    cluster.await_all_applied(&expected).await;
}
