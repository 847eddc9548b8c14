//! Tests with faulty state machines: the replica reports a fatal error, and the process does not crash.

use std::io::{Read, Write};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tepui_raft_store::{Entry, Leadership, OpenError, RaftStore, StateMachine};

use crate::harness::{Cluster, TIMEOUT, wait_until};

#[derive(Clone, Copy, Debug, PartialEq)]
enum MachineFault {
    None,
    Panic,
    TooFewResponses,
    SnapshotFails,
    InstallFails,
}

struct FaultyMachine(Arc<Mutex<MachineFault>>);

impl StateMachine for FaultyMachine {
    type Frozen = MachineFault;

    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Bytes> {
        let fault = *self.0.lock().unwrap();
        assert_ne!(fault, MachineFault::Panic, "injected panic");
        let skipped = usize::from(fault == MachineFault::TooFewResponses);
        entries.iter().skip(skipped).map(|_| Bytes::new()).collect()
    }

    fn freeze(&self) -> MachineFault {
        *self.0.lock().unwrap()
    }

    fn write_snapshot(fault: &MachineFault, _out: &mut dyn Write) -> std::io::Result<()> {
        if *fault == MachineFault::SnapshotFails {
            Err(std::io::Error::other("injected write error"))
        } else {
            Ok(())
        }
    }

    fn install(&mut self, _input: &mut dyn Read, _last_index: u64) -> Result<(), anyhow::Error> {
        anyhow::ensure!(*self.0.lock().unwrap() != MachineFault::InstallFails, "cannot read this");
        Ok(())
    }
}

/// Opens a single-replica cluster with a faulty state machine, bootstrapping it if needed.
async fn started(cluster: &Cluster, fault: &Arc<Mutex<MachineFault>>) -> RaftStore {
    let store = RaftStore::open(cluster.config(1), FaultyMachine(Arc::clone(fault))).await.unwrap();
    if store.cluster_id().is_none() {
        store.bootstrap(cluster.peers()).await.unwrap();
    }
    store
}

async fn propose(store: &RaftStore) -> bool {
    let mut leadership = store.leadership();
    let leading = leadership.wait_for(|l| matches!(l, Leadership::Leading(_)));
    let Leadership::Leading(lead) = tokio::time::timeout(TIMEOUT, leading).await.unwrap().unwrap().clone()
    else {
        unreachable!("`wait_for` returned a leader")
    };
    tokio::time::timeout(TIMEOUT, store.propose(&lead, Bytes::from_static(b"x"))).await.unwrap().is_ok()
}

async fn await_fatal(store: &RaftStore) -> String {
    let mut fatal = store.fatal();
    let fault = fatal.wait_for(Option::is_some);
    tokio::time::timeout(TIMEOUT, fault).await.unwrap().unwrap().clone().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_faulty_apply_is_fatal_and_acknowledges_nothing() {
    for (fault, expected) in
        [(MachineFault::Panic, "panicked"), (MachineFault::TooFewResponses, "0 responses for 1 commands")]
    {
        let cluster = Cluster::new(1, |_| {});
        let injected = Arc::new(Mutex::new(MachineFault::None));
        let store = started(&cluster, &injected).await;
        assert!(propose(&store).await);
        *injected.lock().unwrap() = fault;
        assert!(!propose(&store).await, "{fault:?}");
        let text = await_fatal(&store).await;
        assert!(text.contains(expected), "{fault:?}: {text}");
        store.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_cannot_be_written_is_fatal() {
    let cluster = Cluster::new(1, |_| {});
    let store = started(&cluster, &Arc::new(Mutex::new(MachineFault::SnapshotFails))).await;
    assert!(propose(&store).await);
    assert!(store.trigger_snapshot().await.is_err());
    assert!(await_fatal(&store).await.contains("injected write error"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_cannot_be_installed_fails_the_open() {
    let cluster = Cluster::new(1, |_| {});
    let injected = Arc::new(Mutex::new(MachineFault::None));
    let store = started(&cluster, &injected).await;
    assert!(propose(&store).await);
    store.trigger_snapshot().await.unwrap();
    store.shutdown().await;
    *injected.lock().unwrap() = MachineFault::InstallFails;
    match RaftStore::open(cluster.config(1), FaultyMachine(Arc::clone(&injected))).await {
        Err(OpenError::Install { file, reason }) => {
            assert!(file.starts_with(cluster.data_dir(1)));
            assert_eq!(reason, "cannot read this");
        }
        other => panic!("{other:?}"),
    }
    *injected.lock().unwrap() = MachineFault::None;
    // The failed open released the directory.
    started(&cluster, &injected).await.shutdown().await;
}

/// State machine that writes a large snapshot, and sets a flag while it is writing.
struct LargeSnapshotMachine(Arc<AtomicBool>);

impl StateMachine for LargeSnapshotMachine {
    type Frozen = Arc<AtomicBool>;

    fn apply(&mut self, entries: Vec<Entry>) -> Vec<Bytes> {
        entries.iter().map(|_| Bytes::new()).collect()
    }

    fn freeze(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.0)
    }

    fn write_snapshot(writing: &Arc<AtomicBool>, out: &mut dyn Write) -> std::io::Result<()> {
        writing.store(true, Ordering::SeqCst);
        let written = (0..400).try_for_each(|_| out.write_all(&vec![7; 1 << 20]));
        writing.store(false, Ordering::SeqCst);
        written
    }

    fn install(&mut self, _input: &mut dyn Read, _last_index: u64) -> Result<(), anyhow::Error> {
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_aborts_a_snapshot_and_leaves_no_file() {
    let cluster = Cluster::new(1, |_| {});
    let writing = Arc::new(AtomicBool::new(false));
    let store = RaftStore::open(cluster.config(1), LargeSnapshotMachine(Arc::clone(&writing))).await.unwrap();
    store.bootstrap(cluster.peers()).await.unwrap();
    assert!(propose(&store).await);
    tokio::select! {
        taken = store.trigger_snapshot() => panic!("the snapshot finished immediately: {taken:?}"),
        () = wait_until("the snapshot to start", || writing.load(Ordering::SeqCst).then_some(())) => {}
    }
    store.shutdown().await;
    assert!(!writing.load(Ordering::SeqCst), "the snapshot is still being written");
    let left: Vec<_> = std::fs::read_dir(cluster.data_dir(1).join("snapshots")).unwrap().collect();
    assert!(left.is_empty(), "{left:?}");
}
