//! Verification of the masters' consistency checks.
//!
//! Each master reports its state hash at checkpoints in the log, and all masters that passed a checkpoint must report
//! the same hash. A master that exited because its state diverged from the majority also counts as a violation.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tepui::cluster::LocalCluster;
use tepui_sdk::operator::Client;

use crate::harness::WAIT_TIMEOUT;

/// Part of the message that a master logs before it exits with diverged state.
const DIVERGED_MESSAGE: &str = "differs from that of the majority";

/// The state hashes reported so far, by checkpoint, each with the masters that reported it.
#[derive(Debug, Default)]
pub(crate) struct ConsistencyChecker {
    hashes: BTreeMap<u64, BTreeMap<String, Vec<String>>>,
    violations: Vec<String>,
}

impl ConsistencyChecker {
    /// Records a master's hash. Hashes that a master reported before it was killed still count.
    fn record(&mut self, master: &str, checkpoint: u64, hash: &str) {
        let hashes = self.hashes.entry(checkpoint).or_default();
        let reporters = hashes.entry(hash.to_owned()).or_default();
        if reporters.iter().any(|other| other == master) {
            return;
        }
        reporters.push(master.to_owned());
        if reporters.len() == 1 && hashes.len() > 1 {
            self.violations
                .push(format!("state hashes differ at consistency check {checkpoint}: {hashes:?}"));
        }
    }

    /// Returns the number of checkpoints at which at least `masters` masters reported the same hash.
    pub(crate) fn shared_by(&self, masters: usize) -> u64 {
        let same = |hashes: &&BTreeMap<String, Vec<String>>| {
            hashes.values().any(|reporters| reporters.len() >= masters)
        };
        self.hashes.values().filter(same).count() as u64
    }

    fn newest_shared_by(&self, masters: usize) -> u64 {
        let mut newest = self.hashes.iter().rev();
        newest
            .find(|(_, hashes)| hashes.values().any(|reporters| reporters.len() >= masters))
            .map_or(0, |(number, _)| *number)
    }

    /// Polls every master and returns the newly found mismatches.
    pub(crate) async fn poll(&mut self, operator: &Client, cluster: &LocalCluster) -> Vec<String> {
        for master in cluster.masters() {
            // A master that does not respond is polled again after the next cycle.
            let Ok(raft) = operator.get_raft(&master).await else { continue };
            for reported in &raft.state_hashes {
                self.record(&master, reported.checkpoint(), reported.hash());
            }
        }
        std::mem::take(&mut self.violations)
    }

    /// Returns whether a master has exited because its state diverged.
    pub(crate) fn has_diverged(cluster: &LocalCluster, master: usize) -> bool {
        cluster.log(&format!("master-{}", master + 1)).contains(DIVERGED_MESSAGE)
    }

    /// Waits until all masters have passed a checkpoint newer than any reported so far. Returns the violations.
    pub(crate) async fn wait_for_next_check(
        &mut self,
        operator: &Client,
        cluster: &LocalCluster,
    ) -> Vec<String> {
        let mut violations = self.poll(operator, cluster).await;
        let diverged = (0..cluster.masters().len()).filter(|master| Self::has_diverged(cluster, *master));
        violations.extend(
            diverged.map(|master| format!("master {} exited earlier because its state diverged", master + 1)),
        );
        let (since, deadline) =
            (self.hashes.last_key_value().map_or(0, |(number, _)| *number), Instant::now() + WAIT_TIMEOUT);
        let masters = cluster.masters().len();
        while violations.is_empty() && self.newest_shared_by(masters) <= since {
            if Instant::now() > deadline {
                return vec![format!(
                    "no consistency check after {since} was passed by all masters: {:?}",
                    self.hashes
                )];
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            violations = self.poll(operator, cluster).await;
        }
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_hashes_at_one_checkpoint_are_a_violation() {
        let mut checker = ConsistencyChecker::default();
        for (master, checkpoint, hash) in
            [("a", 3, "x"), ("b", 3, "x"), ("b", 3, "x"), ("a", 4, "y"), ("c", 3, "x")]
        {
            checker.record(master, checkpoint, hash);
        }
        assert!(checker.violations.is_empty());
        assert_eq!((checker.shared_by(3), checker.shared_by(1), checker.newest_shared_by(3)), (1, 2, 3));
        checker.record("b", 4, "z");
        assert_eq!(checker.violations.len(), 1, "{:?}", checker.violations);
        checker.record("c", 4, "z");
        assert_eq!(checker.violations.len(), 1, "a mismatch is reported only once");
        checker.record("c", 3, "other");
        assert_eq!(checker.violations.len(), 2, "a restarted master computed a different hash");
    }
}
