//! Backup and disaster recovery tests. A cluster bootstrapped from a recovered state rejects the replicas of the old
//! cluster.

use std::io::Read;
use std::path::Path;

use tepui_raft_store::{
    Backup, Leadership, NewCluster, OpenError, Position, RaftStore, bootstrap_from_state, read_backup,
    read_offline,
};

use crate::harness::{AppliedLog, Cluster, Journal, wait_until};

async fn shutdown(cluster: &mut Cluster) {
    let running: Vec<u64> = cluster.running.keys().copied().collect();
    for id in running {
        cluster.shutdown(id).await;
    }
}

fn save(backup: &Backup, path: &Path) {
    let mut bytes = Vec::new();
    backup.reader().read_to_end(&mut bytes).unwrap();
    assert_eq!(bytes.len() as u64, backup.info().bytes);
    std::fs::write(path, bytes).unwrap();
}

fn read_backup_text(path: &Path) -> Result<(tepui_raft_store::BackupInfo, String), OpenError> {
    read_backup(path, |input| {
        let mut text = String::new();
        input.read_to_string(&mut text)?;
        Ok(text)
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_produces_a_verifiable_backup() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    for command in ["a", "b", "c"] {
        cluster.write(command).await;
    }
    let (leader, _) = cluster.leader().await;
    let follower = *cluster.others(leader).first().unwrap();
    cluster.await_applied(follower, &["a", "b", "c"].map(str::to_owned)).await;
    let backup = cluster.store(follower).backup().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("copy");
    save(&backup, &path);
    // The backup stays readable after newer snapshots replace it.
    for round in 0..4 {
        cluster.write(&format!("later {round}")).await;
        cluster.store(follower).trigger_snapshot().await.unwrap();
    }
    save(&backup, &path);
    let (info, state) = read_backup_text(&path).unwrap();
    assert_eq!(&info, backup.info());
    assert_eq!(Some(info.cluster_id.clone()), cluster.store(leader).cluster_id());
    assert_eq!((info.members.len(), state.lines().count()), (3, 3), "{state}");
    let good = std::fs::read(&path).unwrap();
    for at in (0..good.len()).step_by(7) {
        let mut bad = good.clone();
        bad[at] ^= 0x10;
        std::fs::write(&path, &bad).unwrap();
        assert!(matches!(read_backup_text(&path), Err(OpenError::Damaged { .. })), "byte {at}");
    }
    let mut newer = good.clone();
    newer[8] = 9;
    std::fs::write(&path, &newer).unwrap();
    let error = read_backup_text(&path).unwrap_err().to_string();
    assert!(error.contains("unknown format version 9"), "{error}");
    std::fs::write(&path, &good[..good.len() - 1]).unwrap();
    assert!(matches!(read_backup_text(&path), Err(OpenError::Damaged { .. })));
    shutdown(&mut cluster).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_recovered_from_one_replica_is_isolated_from_the_old_one() {
    let mut cluster = Cluster::started(3, |_| {}).await;
    for command in ["a", "b", "c"] {
        cluster.write(command).await;
    }
    let (leader, _) = cluster.leader().await;
    cluster.store(leader).trigger_snapshot().await.unwrap();
    // Written after the snapshot, so that both the snapshot and the log must be read.
    cluster.write("d").await;
    let former = cluster.store(leader).cluster_id().unwrap();
    let running =
        read_offline(&cluster.data_dir(leader), Journal::new(&AppliedLog::default())).await.map(|_| ());
    assert!(matches!(running, Err(OpenError::InUse { .. })), "{running:?}");
    shutdown(&mut cluster).await;

    let log = AppliedLog::default();
    let (replica, machine) = read_offline(&cluster.data_dir(leader), Journal::new(&log)).await.unwrap();
    let commands: Vec<String> = log.lock().unwrap().iter().map(|(_, command)| command.clone()).collect();
    assert_eq!(commands, ["a", "b", "c", "d"]);
    assert_eq!((replica.node_id, replica.cluster_id.clone()), (leader, Some(former)));
    assert_eq!(replica.members.len(), 3);
    let last = replica.last.unwrap();
    assert!(replica.snapshot.unwrap() < last && replica.committed.unwrap() <= last, "{replica:?}");
    drop(machine);

    // Bootstrap in another directory, with the same node ID.
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("new");
    let new_cluster = NewCluster {
        cluster_id: "new-cluster".to_owned(),
        node_id: leader,
        me: cluster.peers()[&leader].clone(),
        after: replica.last,
        term: replica.term,
    };
    let lines: String = log.lock().unwrap().iter().map(|(at, command)| format!("{at} {command}\n")).collect();
    let write = lines.clone();
    bootstrap_from_state(&data_dir, new_cluster.clone(), move |out| out.write_all(write.as_bytes()))
        .await
        .unwrap();
    let again =
        bootstrap_from_state(&data_dir, new_cluster, move |out| out.write_all(lines.as_bytes())).await;
    assert!(matches!(again, Err(OpenError::Foreign { .. })), "{again:?}");

    // A replica configured to join starts as usual, with no member to contact.
    let claimed =
        RaftStore::claim(&data_dir, cluster.peers()[&leader].clone(), &[], None, std::time::Duration::ZERO)
            .await;
    assert_eq!(claimed.unwrap(), leader);

    let mut config = cluster.config(leader);
    config.dir = data_dir.clone();
    let recovered = AppliedLog::default();
    let store = RaftStore::open(config, Journal::new(&recovered)).await.unwrap();
    assert_eq!(store.cluster_id().as_deref(), Some("new-cluster"));
    assert_eq!(recovered.lock().unwrap().len(), 4);
    let lead = wait_until("a leader", || match &*store.leadership().borrow() {
        Leadership::Leading(lead) => Some(lead.clone()),
        Leadership::Following { .. } => None,
    })
    .await;
    assert!(lead.term > replica.term.max(last.term), "{lead:?}");
    let applied = store.propose(&lead, "e".into()).await.unwrap();
    assert!(applied.index > last.index + 1, "{applied:?}");
    // The old replicas restart as a separate cluster that does not affect the new one.
    for id in (1..=3).filter(|id| *id != leader) {
        cluster.start(id).await;
    }
    assert_ne!(cluster.leader().await.0, leader);
    cluster.write("elsewhere").await;
    let applied = store.propose(&lead, "f".into()).await.unwrap();
    assert_eq!(applied.answer, "6");
    assert_eq!(store.status().members.len(), 1);
    store.shutdown().await;
    shutdown(&mut cluster).await;

    // The new cluster's directory can be read like any other.
    let log = AppliedLog::default();
    let (replica, _) = read_offline(&data_dir, Journal::new(&log)).await.unwrap();
    assert_eq!(replica.cluster_id.as_deref(), Some("new-cluster"));
    assert_eq!(log.lock().unwrap().last().unwrap().1, "f");
    assert!(replica.last > Some(Position { term: lead.term, node_id: leader, index: last.index }));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reading_a_directory_without_a_replica_fails() {
    let dir = tempfile::tempdir().unwrap();
    for data_dir in [dir.path().to_owned(), dir.path().join("missing")] {
        let error =
            read_offline(&data_dir, Journal::new(&AppliedLog::default())).await.map(|_| ()).unwrap_err();
        assert!(matches!(error, OpenError::Foreign { .. }), "{error}");
        assert!(!dir.path().join("log.redb").exists(), "reading creates no files");
    }
}
