//! Verification of the masters' consistency checks.
//!
//! Each master reports its state hash at checkpoints in the log, and all masters that passed a checkpoint must report
//! the same hash. A master that exited because its state diverged from the majority also counts as a violation.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tepui::cluster::LocalCluster;
use tepui_sdk::operator::Client;

use crate::harness::PATIENCE;

/// Part of the message that a master logs before it exits with diverged state.
const ODD: &str = "differs from that of the majority";

/// The state hashes reported so far, by checkpoint, each with the masters that reported it.
#[derive(Debug, Default)]
pub(super) struct Mind {
    told: BTreeMap<u64, BTreeMap<String, Vec<String>>>,
    found: Vec<String>,
}

impl Mind {
    /// Records a master's hash. Hashes that a master reported before it was killed still count.
    fn hear(&mut self, master: &str, checkpoint: u64, hash: &str) {
        let told = self.told.entry(checkpoint).or_default();
        let by = told.entry(hash.to_owned()).or_default();
        if by.iter().any(|other| other == master) {
            return;
        }
        by.push(master.to_owned());
        if by.len() == 1 && told.len() > 1 {
            self.found.push(format!("state hashes differ at consistency check {checkpoint}: {told:?}"));
        }
    }

    /// Returns the number of checkpoints at which at least `masters` masters reported the same hash.
    pub(super) fn shared_by(&self, masters: usize) -> u64 {
        let same = |told: &&BTreeMap<String, Vec<String>>| told.values().any(|by| by.len() >= masters);
        self.told.values().filter(same).count() as u64
    }

    fn newest_shared_by(&self, masters: usize) -> u64 {
        let mut newest = self.told.iter().rev();
        newest.find(|(_, told)| told.values().any(|by| by.len() >= masters)).map_or(0, |(number, _)| *number)
    }

    /// Polls every master and returns the newly found mismatches.
    pub(super) async fn ask(&mut self, operator: &Client, cluster: &LocalCluster) -> Vec<String> {
        for master in cluster.masters() {
            // A master that does not respond is polled again after the next cycle.
            let Ok(raft) = operator.get_raft(&master).await else { continue };
            for told in &raft.state_hashes {
                self.hear(&master, told.checkpoint(), told.hash());
            }
        }
        std::mem::take(&mut self.found)
    }

    /// Returns whether a master has exited because its state diverged.
    pub(super) fn is_odd(cluster: &LocalCluster, master: usize) -> bool {
        cluster.log(&format!("master-{}", master + 1)).contains(ODD)
    }

    /// Waits until all masters have passed a checkpoint newer than any reported so far. Returns the violations.
    pub(super) async fn settle(&mut self, operator: &Client, cluster: &LocalCluster) -> Vec<String> {
        let mut found = self.ask(operator, cluster).await;
        let odd = (0..cluster.masters().len()).filter(|master| Self::is_odd(cluster, *master));
        found.extend(
            odd.map(|master| format!("master {} exited earlier because its state diverged", master + 1)),
        );
        let (since, until) =
            (self.told.last_key_value().map_or(0, |(number, _)| *number), Instant::now() + PATIENCE);
        let masters = cluster.masters().len();
        while found.is_empty() && self.newest_shared_by(masters) <= since {
            if Instant::now() > until {
                return vec![format!(
                    "no consistency check after {since} was passed by all masters: {:?}",
                    self.told
                )];
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
            found = self.ask(operator, cluster).await;
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_hashes_at_one_checkpoint_are_a_violation() {
        let mut mind = Mind::default();
        for (master, checkpoint, hash) in
            [("a", 3, "x"), ("b", 3, "x"), ("b", 3, "x"), ("a", 4, "y"), ("c", 3, "x")]
        {
            mind.hear(master, checkpoint, hash);
        }
        assert!(mind.found.is_empty());
        assert_eq!((mind.shared_by(3), mind.shared_by(1), mind.newest_shared_by(3)), (1, 2, 3));
        mind.hear("b", 4, "z");
        assert_eq!(mind.found.len(), 1, "{:?}", mind.found);
        mind.hear("c", 4, "z");
        assert_eq!(mind.found.len(), 1, "a mismatch is reported only once");
        mind.hear("c", 3, "other");
        assert_eq!(mind.found.len(), 2, "a restarted master computed a different hash");
    }
}
