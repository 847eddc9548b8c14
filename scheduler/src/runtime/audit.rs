//! Consistency check between masters: each hashes its state in the background, the leader collects the hashes and
//! commits them, and a master that differs from the majority exits.
//!
//! ```text
//! Registrar ──Judge, Freeze──► Auditor (a thread, in log order) ──► Findings ◄── hash requests from the leader
//! leader: every N entries or seconds ──► queries the voters ──► Checkpoint { words } ──► log ──► every Registrar
//! ```
//!
//! Each check is one `ConsistencyCheck` log entry. The core derives the verdict from the committed hashes alone. Nothing here
//! delays the log: if the hashing thread falls behind, this master has no hash for that check.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tepui_raft_store::NodeId;
use tepui_scheduler_core::Registry;
use tepui_scheduler_core::registry::{
    CONSISTENCY_CHECK_LEVEL, ConsistencyCheck, ConsistencyVerdict, HashReport, STATE_HASH_VERSION,
    StateDigest, StateHash,
};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::runtime::board::Board;
use crate::runtime::handle::Handle;
use crate::runtime::replica::Replica;
use crate::runtime::role::Role;

/// Capacity of the hashing thread's queue; further jobs are dropped.
const QUEUE: usize = 8;
/// Number of recent checks whose hashes are kept.
const REMEMBERED: usize = 16;
/// The hash is recomputed from scratch once in this many checks.
const COUNT_ALL: u64 = 64;
/// A check starts after this many entries even if the interval has not elapsed.
const ENTRIES: u64 = 1_000;
/// Timeout for the other masters to report their hashes.
const ASK_WITHIN: Duration = Duration::from_secs(2);
/// How often the leader polls whether a check is due.
const LOOK: Duration = Duration::from_millis(100);

/// This master's state hashes and check results, shared between threads.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    found: Mutex<Found>,
}

#[derive(Debug, Default)]
struct Found {
    digests: BTreeMap<u64, StateDigest>,
    compared: u64,
    undecided: u64,
    /// Why this master must exit, if its state has diverged.
    odd: Option<String>,
}

/// Check statistics, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// The latest check for which this master has a hash.
    pub(crate) newest: u64,
    /// Checks in which this master's hash was compared and found sound.
    pub(crate) compared: u64,
    /// Checks in which the masters disagreed and no hash had a majority.
    pub(crate) undecided: u64,
    pub(crate) odd: bool,
}

impl Findings {
    fn lock(&self) -> MutexGuard<'_, Found> {
        self.found.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn remember(&self, number: u64, digest: StateDigest) {
        let mut found = self.lock();
        found.digests.insert(number, digest);
        while found.digests.len() > REMEMBERED {
            found.digests.pop_first();
        }
    }

    fn digest(&self, number: u64) -> Option<StateDigest> {
        self.lock().digests.get(&number).copied()
    }

    /// Returns the hashes of recent checks, oldest first.
    pub(crate) fn digests(&self) -> Vec<(u64, StateDigest)> {
        self.lock().digests.iter().map(|(number, digest)| (*number, *digest)).collect()
    }

    /// Returns why this master must exit, if its state differs from the majority's.
    pub(crate) fn odd(&self) -> Option<String> {
        self.lock().odd.clone()
    }

    pub(crate) fn counts(&self) -> Counts {
        let found = self.lock();
        Counts {
            newest: found.digests.last_key_value().map_or(0, |(number, _)| *number),
            compared: found.compared,
            undecided: found.undecided,
            odd: found.odd.is_some(),
        }
    }

    /// Responds to another master's hash request. `question` is the encoded number of a check.
    pub(crate) fn answer(&self, node_id: NodeId, question: &[u8]) -> Bytes {
        let number = question.try_into().map(u64::from_be_bytes);
        let word = number.ok().and_then(|number| self.word(node_id, number));
        word.map(|word| word.to_bytes()).unwrap_or_default()
    }

    fn word(&self, node_id: NodeId, number: u64) -> Option<HashReport> {
        let digest = self.digest(number)?;
        Some(HashReport { node_id, version: STATE_HASH_VERSION, hash: Bytes::copy_from_slice(&digest.0) })
    }
}

enum Job {
    /// The state was replaced by a snapshot.
    Reset(Registry),
    Judge(ConsistencyCheck),
    Freeze(u64, Registry),
}

/// The state machine's handle to the hashing thread.
pub(crate) struct Auditor {
    jobs: SyncSender<Job>,
    pub(crate) findings: Arc<Findings>,
}

impl Auditor {
    /// Starts the hashing thread, which exits when the handle is dropped.
    pub(crate) fn start(node_id: NodeId, board: Arc<Board>) -> Auditor {
        let (jobs, queue) = sync_channel(QUEUE);
        let findings = Arc::new(Findings::default());
        let worker =
            Worker { node_id, findings: findings.clone(), board, hash: StateHash::default(), number: 0 };
        let thread = std::thread::Builder::new().name(format!("audit-{node_id}"));
        if let Err(error) = thread.spawn(move || worker.run(&queue)) {
            tracing::warn!(%error, "failed to spawn the hashing thread; consistency checks are disabled");
        }
        Auditor { jobs, findings }
    }

    /// Reports that a `ConsistencyCheck` entry was applied. `registry` is the state after it.
    pub(crate) fn passed(&self, checkpoint: &ConsistencyCheck, registry: &Registry) {
        if checkpoint.check_number > 0 {
            self.send(Job::Judge(checkpoint.clone()));
        }
        self.send(Job::Freeze(registry.consistency_checks, registry.clone()));
    }

    pub(crate) fn reset(&self, registry: &Registry) {
        self.send(Job::Reset(registry.clone()));
    }

    fn send(&self, job: Job) {
        // A dropped job misses one check; the next one continues from the last state that the thread hashed.
        let _ = self.jobs.try_send(job);
    }
}

struct Worker {
    node_id: NodeId,
    findings: Arc<Findings>,
    board: Arc<Board>,
    hash: StateHash,
    /// The check that `hash` corresponds to; 0 if none.
    number: u64,
}

impl Worker {
    fn run(mut self, queue: &Receiver<Job>) {
        while let Ok(job) = queue.recv() {
            match job {
                Job::Reset(registry) => {
                    self.hash = StateHash::compute(&registry);
                    self.number = 0;
                }
                Job::Judge(checkpoint) => self.judge(&checkpoint),
                Job::Freeze(number, registry) => self.freeze(number, &registry),
            }
        }
    }

    fn freeze(&mut self, number: u64, registry: &Registry) {
        self.hash.advance(registry);
        self.number = number;
        if number.is_multiple_of(COUNT_ALL) {
            self.count_all();
        }
        self.findings.remember(number, self.hash.digest());
    }

    /// Recomputes the hash from scratch. Returns whether it matches the incrementally updated one.
    fn count_all(&mut self) -> bool {
        let anew = StateHash::compute(self.hash.registry());
        let same = anew.digest() == self.hash.digest();
        if !same {
            tracing::error!(
                checkpoint = self.number,
                kept = %self.hash.digest(),
                anew = %anew.digest(),
                "the incremental state hash differs from the recomputed one"
            );
            self.hash = anew;
        }
        same
    }

    fn judge(&mut self, checkpoint: &ConsistencyCheck) {
        let own = self.findings.digest(checkpoint.check_number);
        match checkpoint.evaluate(own, STATE_HASH_VERSION) {
            ConsistencyVerdict::Consistent => self.findings.lock().compared += u64::from(own.is_some()),
            ConsistencyVerdict::Undecided => {
                self.findings.lock().undecided += 1;
                let words: Vec<String> = checkpoint.reports.iter().map(in_words).collect();
                tracing::error!(
                    checkpoint = checkpoint.check_number,
                    words = words.join(", "),
                    "masters differ in their states, and no state hash has a majority"
                );
            }
            ConsistencyVerdict::Divergent { majority } => {
                // Only a hash recomputed from scratch may stop a master.
                if self.number == checkpoint.check_number
                    && !self.count_all()
                    && self.hash.digest() == majority
                {
                    self.findings.remember(self.number, majority);
                    return;
                }
                let own = own.map_or_else(|| "unknown".to_owned(), |own| own.to_string());
                let reason = format!(
                    "the state of master {} differs from that of the majority at consistency check {}: \
                     local hash {own}, majority hash {majority}",
                    self.node_id, checkpoint.check_number
                );
                // Set the fatal error first, so that its reason is visible by the time entries are skipped.
                self.board.fail(reason.clone());
                self.findings.lock().odd = Some(reason);
            }
        }
    }
}

fn in_words(word: &HashReport) -> String {
    let hash = StateDigest::from_slice(&word.hash).map_or_else(|| "?".to_owned(), |hash| hash.to_string());
    format!("master {} {hash}", word.node_id)
}

/// Dependencies of the leader's side of the check.
pub(crate) struct Parts {
    pub(crate) node_id: NodeId,
    pub(crate) board: Arc<Board>,
    pub(crate) replica: Arc<dyn Replica>,
    pub(crate) findings: Arc<Findings>,
    pub(crate) handle: Handle,
    pub(crate) role: watch::Receiver<Role>,
    /// Maximum interval between checks while entries are being applied; zero disables the checks.
    pub(crate) interval: Duration,
}

/// Starts consistency checks whenever this master is the leader.
pub(crate) async fn lead(parts: Parts, stop: CancellationToken) {
    if parts.interval.is_zero() {
        return;
    }
    let mut ticks = tokio::time::interval(LOOK);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut index, mut since) = (0, Instant::now());
    while stop.run_until_cancelled(ticks.tick()).await.is_some() {
        let serving = matches!(*parts.role.borrow(), Role::Serving { .. });
        let newest = parts.board.newest();
        // The previous check's own entry does not count as a change.
        let entries = newest.applied_index.saturating_sub(index + 1);
        let due = entries >= ENTRIES || entries > 0 && since.elapsed() >= parts.interval;
        let agreed = newest.registry.feature_level >= CONSISTENCY_CHECK_LEVEL;
        if !serving || !due || !agreed {
            continue;
        }
        let checkpoint = parts.collect(newest.registry.consistency_checks).await;
        (index, since) = (parts.board.newest().applied_index, Instant::now());
        // Fails only if the event loop has exited.
        let _ = parts.handle.checkpoint(checkpoint).await;
    }
}

impl Parts {
    /// Collects every voter's hash for check number `of`.
    async fn collect(&self, of: u64) -> ConsistencyCheck {
        let voters: BTreeMap<NodeId, tepui_raft_store::Peer> = self.replica.voters();
        let mut checkpoint = ConsistencyCheck {
            check_number: of,
            reports: Vec::new(),
            voters: voters.keys().copied().collect(),
        };
        if of == 0 {
            return checkpoint;
        }
        checkpoint.reports.extend(self.findings.word(self.node_id, of));
        let question = Bytes::copy_from_slice(&of.to_be_bytes());
        let others = voters.into_iter().filter(|(id, _)| *id != self.node_id);
        let answers = others.map(|(id, peer)| {
            let answer = self.replica.ask(id, peer, question.clone(), ASK_WITHIN);
            async move { (id, answer.await) }
        });
        for (id, answer) in futures::future::join_all(answers).await {
            let word = answer.and_then(HashReport::from_bytes);
            checkpoint.reports.extend(word.filter(|word| word.node_id == id));
        }
        checkpoint
    }
}
