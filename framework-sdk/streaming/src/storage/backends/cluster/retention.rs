//! Retention rules: which of a job's files the masters may delete.
//!
//! A rule that is computed from one register is safe for all later ones, because they add only files of the same or a
//! later batch and generation. So rules are written in the background, and most are skipped.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tepui_std_ext::sync::lock;
use tracing::{debug, warn};

use super::masters::CheckpointStore;
use crate::storage::names;

/// A driver writes files for its last commit, the running batch, and the plan of the next.
const OPEN_BATCHES: u64 = 3;

/// The garbage of one directory: names below `floor` or with a prefix in `discard`, unless they have one in `keep`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RetentionRule {
    pub(super) dir: &'static str,
    pub(super) floor: String,
    pub(super) discard: Vec<String>,
    pub(super) keep: BTreeSet<String>,
}

impl RetentionRule {
    /// Gives up the files of earlier batches and of earlier generations, except `keep`. Without the latter, a driver
    /// that crashes repeatedly in one batch would fill the store.
    pub(crate) fn new(dir: &'static str, batch: u64, generation: u64, keep: BTreeSet<String>) -> Self {
        let discard =
            (batch..batch + OPEN_BATCHES).flat_map(|batch| names::older_prefixes(batch, generation));
        Self { dir, floor: names::batch_prefix(batch), discard: discard.collect(), keep }
    }

    /// Gives up the names below `floor`, except those with a prefix in `keep`.
    pub(crate) fn below(dir: &'static str, floor: String, keep: BTreeSet<String>) -> Self {
        Self { dir, floor, discard: Vec::new(), keep }
    }
}

/// Writes the latest rules to the masters, each after a delay. Its thread exists only while there are any.
pub(super) struct RetentionWriter {
    store: Arc<dyn CheckpointStore>,
    delay: Duration,
    queue: Mutex<RuleQueue>,
}

#[derive(Default)]
struct RuleQueue {
    latest: Option<Vec<RetentionRule>>,
    has_thread: bool,
}

impl RetentionWriter {
    pub(super) fn new(store: Arc<dyn CheckpointStore>, delay: Duration) -> Arc<Self> {
        Arc::new(Self { store, delay, queue: Mutex::default() })
    }

    pub(super) fn submit(self: &Arc<Self>, rules: Vec<RetentionRule>) {
        let mut queue = lock(&self.queue);
        queue.latest = Some(rules);
        if queue.has_thread {
            return;
        }

        let writer = Arc::clone(self);
        match std::thread::Builder::new().name("retention".to_owned()).spawn(move || writer.run()) {
            Ok(_) => queue.has_thread = true,
            Err(error) => warn!(%error, "failed to start the thread that releases old checkpoint files"),
        }
    }

    fn run(&self) {
        while let Some(rules) = self.take_latest() {
            std::thread::sleep(self.delay);
            match self.store.retain(&rules) {
                Ok(()) => {}
                Err(error) if error.is_transient() => {
                    // A job that waits for space submits no later rules.
                    debug!(%error, "failed to release old checkpoint files; will retry");
                    lock(&self.queue).latest.get_or_insert(rules);
                }
                Err(error) => warn!(%error, "failed to release old checkpoint files"),
            }
        }
    }

    fn take_latest(&self) -> Option<Vec<RetentionRule>> {
        let mut queue = lock(&self.queue);
        queue.has_thread = queue.latest.is_some();
        queue.latest.take()
    }
}
