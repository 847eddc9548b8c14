//! Corruption tests: a replica with corrupt files fails to start with a precise error, and the rest of the cluster
//! continues.

use std::path::{Path, PathBuf};

use tepui_raft_store::{JoinError, OpenError, RaftStore, RejoinOptions};

use crate::harness::{Cluster, TIMEOUT, commands};

fn flip_bit(path: &Path, at: usize) {
    let mut bytes = std::fs::read(path).unwrap();
    bytes[at] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

async fn expect_corrupt(cluster: &mut Cluster, id: u64) -> (PathBuf, String) {
    match cluster.try_start(id).await {
        Err(OpenError::Damaged { file, reason }) => (file, reason),
        Err(other) => panic!("{other}"),
        Ok(()) => panic!("it started"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_corrupt_files_fails_to_start_and_the_cluster_continues() {
    let mut cluster = Cluster::started(3, |config| config.keep_entries = 0).await;
    let mut expected = commands(0..40);
    for text in &expected {
        cluster.write(text).await;
    }
    cluster.await_all_applied(&expected).await;
    let (leader, _) = cluster.leader().await;
    let victim = cluster.others(leader)[0];
    cluster.store(victim).trigger_snapshot().await.unwrap();
    cluster.shutdown(victim).await;

    let log = cluster.data_dir(victim).join("log.redb");
    let intact = std::fs::read(&log).unwrap();
    std::fs::write(&log, &intact[..intact.len() / 2]).unwrap();
    let (file, reason) = expect_corrupt(&mut cluster, victim).await;
    assert_eq!(file, log);
    assert!(!reason.is_empty());
    std::fs::write(&log, &intact).unwrap();

    let snapshots = cluster.data_dir(victim).join("snapshots");
    let newest = std::fs::read_dir(&snapshots).unwrap().map(|e| e.unwrap().path()).max().unwrap();
    let intact = std::fs::read(&newest).unwrap();
    flip_bit(&newest, intact.len() - 60);
    let (file, reason) = expect_corrupt(&mut cluster, victim).await;
    assert_eq!(file, newest);
    assert!(reason.contains("checksum"), "{reason}");
    std::fs::write(&newest, &intact[..intact.len() - 5]).unwrap();
    let (file, reason) = expect_corrupt(&mut cluster, victim).await;
    assert_eq!(file, newest);
    assert!(reason.contains("ends in the middle"), "{reason}");
    std::fs::remove_file(&newest).unwrap();
    let (file, reason) = expect_corrupt(&mut cluster, victim).await;
    assert_eq!(file, snapshots);
    assert!(reason.contains("purged"), "{reason}");

    expected.push("meanwhile".to_owned());
    cluster.write("meanwhile").await;
    cluster.await_all_applied(&expected).await;

    // Once the file is restored, the replica rejoins.
    std::fs::write(&newest, &intact).unwrap();
    cluster.start(victim).await;
    cluster.await_all_applied(&expected).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_replica_keeps_its_files_and_rejoins_only_on_request() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    let expected = commands(0..1);
    cluster.write(&expected[0]).await;
    let (leader, _) = cluster.leader().await;
    let victim = cluster.others(leader)[0];
    cluster.await_voters(&[1, 2, 3]).await;
    cluster.await_all_applied(&expected).await;

    let peers = cluster.peers();
    let mut options =
        RejoinOptions::new(peers[&victim].clone(), vec![peers[&leader].peer_addr.clone()], TIMEOUT);
    options.member_of = cluster.store(leader).cluster_id();
    let copy = tempfile::tempdir().unwrap();
    let refused = RaftStore::rejoin(copy.path(), options.clone()).await;
    assert!(matches!(refused, Err(JoinError::Refused(_))), "a copy of a live replica: {refused:?}");

    cluster.shutdown(victim).await;
    cluster.store(leader).remove_member(victim, TIMEOUT).await.unwrap();
    let refused = RaftStore::rejoin(&cluster.data_dir(victim), options).await;
    assert!(matches!(refused, Err(JoinError::Refused(_))), "{refused:?}");
    assert!(cluster.data_dir(victim).join("log.redb").exists());

    assert_eq!(cluster.rejoin(victim).await, 4);
    cluster.await_all_applied(&expected).await;
    assert!(cluster.data_dir(4).join("discarded/log.redb").exists());
}
