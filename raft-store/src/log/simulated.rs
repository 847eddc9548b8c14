//! Log writer for the simulation: the real store, cache and group commit, driven by a task in virtual time instead of a
//! thread.
//!
//! A commit is written immediately, becomes durable after the simulated sync delay, and is acknowledged only then.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::mpsc::UnboundedReceiver;

pub(crate) use super::disk::{Change, Commit, Damage, Identity, LogDisk, Recovered, Tail};
use super::memory::Memory;
use super::writer::{Job, Writer};
use super::{Jobs, LogStore};
use crate::fatal::Fatal;
use crate::mutants::{self, Mutant};

/// Same as in `writer.rs`.
const IDLE: Duration = Duration::from_secs(1);
const MAX_CHANGES: usize = 4096;

/// A log backend with simulated sync latency.
pub(crate) trait SimulatedDisk: LogDisk {
    /// Returns the latency of the next sync.
    fn delay(&self) -> Duration;

    /// Makes all commits so far durable.
    fn settle(&self);
}

/// Writes the first commit of a new log.
pub(crate) fn create(disk: &dyn SimulatedDisk, node_id: u64) -> io::Result<Recovered> {
    let identity = Identity { node_id, cluster_id: None, created_here: false };
    let tail = Tail { serial: 1, last: None };
    disk.commit(&Commit { changes: vec![Change::Identity(identity.clone())], tail })?;
    disk.settle();
    Ok(Recovered { identity: Some(identity), tail, ..Recovered::default() })
}

/// Starts the writer for a recovered disk on the caller's runtime.
pub(crate) fn start(
    disk: Arc<dyn SimulatedDisk>,
    found: Recovered,
    cache_bytes: usize,
    fatal: Fatal,
) -> LogStore {
    let tail = found.tail;
    let memory = Arc::new(Mutex::new(Memory::new(found, cache_bytes)));
    let (jobs, queue) = tokio::sync::mpsc::unbounded_channel();
    let plain: Arc<dyn LogDisk> = Arc::<dyn SimulatedDisk>::clone(&disk);
    let writer = Writer::new(Arc::clone(&plain), Arc::clone(&memory), tail, fatal.clone());
    let running = tokio::runtime::Handle::current().spawn(run(writer, disk, queue));
    // The task stops with the store or the runtime.
    drop(running);
    LogStore { memory, disk: plain, jobs: Jobs::Task(jobs), fatal }
}

async fn run(mut writer: Writer, disk: Arc<dyn SimulatedDisk>, mut jobs: UnboundedReceiver<Job>) {
    loop {
        let mut batch = Vec::new();
        let mut close = None;
        match tokio::time::timeout(IDLE, jobs.recv()).await {
            Ok(Some(Job::Write(request))) => batch.push(request),
            Ok(Some(Job::Close(answer))) => close = Some(answer),
            Ok(None) => return,
            Err(_) => {}
        }
        while close.is_none() && !batch.is_empty() && batch.len() < MAX_CHANGES {
            match jobs.try_recv() {
                Ok(Job::Write(request)) => batch.push(request),
                Ok(Job::Close(answer)) => close = Some(answer),
                Err(_) => break,
            }
        }
        if let Some(done) = writer.begin(batch) {
            if mutants::on(Mutant::TellBeforeSync) {
                writer.tell(done);
                tokio::time::sleep(disk.delay()).await;
                disk.settle();
            } else {
                tokio::time::sleep(disk.delay()).await;
                disk.settle();
                writer.tell(done);
            }
        }
        if let Some(answer) = close {
            disk.close();
            // The caller may have stopped waiting.
            let _ = answer.send(());
            return;
        }
    }
}
