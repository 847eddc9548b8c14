//! Snapshot tests: automatic and on-demand snapshots, restarts from a snapshot, and transfers to lagging replicas.

use crate::harness::{Cluster, commands, wait_until};

fn small_log(config: &mut tepui_raft_store::Config) {
    config.snapshot_every_entries = 50;
    config.keep_entries = 10;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lagging_replica_gets_a_snapshot() {
    let mut cluster = Cluster::started(3, small_log).await;
    let expected = commands(0..400);
    cluster.write(&expected[0]).await;
    cluster.await_all_applied(&expected[..1]).await;
    let (leader, _) = cluster.leader().await;
    let lagging = cluster.others(leader)[0];
    cluster.shutdown(lagging).await;
    for text in &expected[1..] {
        cluster.write(text).await;
    }
    wait_until("snapshots", || (cluster.store(leader).status().snapshot_index > Some(300)).then_some(()))
        .await;
    wait_until("old snapshots to be removed", || (count_snapshot_files(&cluster, leader) <= 2).then_some(()))
        .await;

    cluster.start(lagging).await;
    cluster.await_all_applied(&expected).await;
    wait_until("its snapshot", || {
        cluster.store(lagging).status().snapshot_index.filter(|index| *index > 300)
    })
    .await;
    // It restarts from the received snapshot.
    cluster.kill(lagging);
    cluster.start(lagging).await;
    cluster.await_all_applied(&expected).await;
    let last = cluster.write("last").await;
    wait_until("the last command", || (cluster.applied(lagging).last()?.0 == last.index).then_some(())).await;
}

fn count_snapshot_files(cluster: &Cluster, id: u64) -> usize {
    std::fs::read_dir(cluster.data_dir(id).join("snapshots")).unwrap().count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_gets_a_snapshot() {
    let mut cluster = Cluster::started(1, small_log).await;
    let expected = commands(0..200);
    for text in &expected {
        cluster.write(text).await;
    }
    cluster.store(1).trigger_snapshot().await.unwrap();
    let peer = cluster.add_peer(2);
    cluster.start(2).await;
    cluster.store(1).add_member(2, peer, crate::harness::TIMEOUT).await.unwrap();
    cluster.await_all_applied(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_on_demand_holds_everything_applied() {
    let mut cluster = Cluster::started(1, |config| config.keep_entries = 0).await;
    let expected = commands(0..30);
    let mut last = 0;
    for text in &expected {
        last = cluster.write(text).await.index;
    }
    let taken = cluster.store(1).trigger_snapshot().await.unwrap();
    let index = taken.index;
    assert!(index >= last);
    assert!(taken.bytes > 30, "{taken:?}");
    assert_eq!(cluster.store(1).status().snapshot_index, Some(index));
    assert_eq!(cluster.store(1).trigger_snapshot().await.unwrap(), taken, "nothing new: the same one");
    cluster.kill(1);
    cluster.start(1).await;
    cluster.await_all_applied(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_bytes_make_a_snapshot_due() {
    let cluster = Cluster::started(1, |config| config.snapshot_every_bytes = 10_000).await;
    for _ in 0..4 {
        cluster.write(&"x".repeat(3000)).await;
    }
    wait_until("a snapshot", || cluster.store(1).status().snapshot_index).await;
}
