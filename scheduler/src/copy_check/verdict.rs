//! Verdict of the copy check: whether the masters' reports permit a change of the voters.

use std::collections::{BTreeMap, BTreeSet};

use tepui_raft_store::NodeId;

use crate::replication::peer_reports::{CopyReport, CopyStatus};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VoterChange {
    Promote(NodeId),
    Remove(NodeId),
}

/// Why a change cannot be made yet.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Obstacle {
    #[error("no majority would remain; masters that do not respond: {0:?}")]
    NoMajority(Vec<NodeId>),
    #[error("waiting for copies of checkpoints and artifacts: {}", .0.join("; "))]
    Copies(Vec<String>),
}

/// What the masters have reported under one membership.
pub(super) struct CopySurvey {
    pub(super) membership: Option<u64>,
    pub(super) voters: BTreeSet<NodeId>,
    pub(super) has_checkpoints: bool,
    /// Of the members that responded.
    pub(super) statuses: BTreeMap<NodeId, CopyStatus>,
}

impl CopySurvey {
    pub(super) fn check(&self, change: VoterChange) -> Result<(), Obstacle> {
        let mut next = self.voters.clone();
        match change {
            VoterChange::Promote(id) => next.insert(id),
            VoterChange::Remove(id) => next.remove(&id),
        };

        // A file is certain to be found only if a majority is asked, both before and after the change.
        for voters in [&self.voters, &next] {
            let silent: Vec<NodeId> =
                voters.iter().copied().filter(|id| !self.statuses.contains_key(id)).collect();
            if 2 * silent.len() >= voters.len() {
                return Err(Obstacle::NoMajority(silent));
            }
        }

        let gaps: BTreeMap<NodeId, String> =
            next.iter().filter_map(|id| Some((*id, self.describe_gap(*id)?))).collect();
        let is_candidate_behind = matches!(change, VoterChange::Promote(id) if gaps.contains_key(&id));
        if is_candidate_behind || 2 * gaps.len() >= next.len() {
            return Err(Obstacle::Copies(
                gaps.iter().map(|(id, gap)| format!("master {id} {gap}")).collect(),
            ));
        }
        Ok(())
    }

    /// Returns why a master does not count as holding every file.
    fn describe_gap(&self, id: NodeId) -> Option<String> {
        match self.statuses.get(&id) {
            None => Some("does not respond".to_owned()),
            Some(CopyStatus::Checked(report)) if report.membership == self.membership => {
                self.describe_missing(report)
            }
            Some(CopyStatus::Checked(_) | CopyStatus::Copying) => {
                Some("is still checking and copying".to_owned())
            }
            Some(CopyStatus::Failed(reason)) => Some(format!("failed to check its copies: {reason}")),
            Some(CopyStatus::Unsupported) if self.has_checkpoints => {
                Some("must be upgraded to store checkpoints".to_owned())
            }
            Some(CopyStatus::Unsupported) => None,
        }
    }

    fn describe_missing(&self, report: &CopyReport) -> Option<String> {
        if let Some(peer) = report.unheard.iter().find(|peer| self.statuses.contains_key(peer)) {
            return Some(format!("cannot list the files of master {peer}"));
        }

        let files = report.missing_checkpoint_files;
        let artifacts = report.missing_artifacts.iter().filter(|id| !self.is_lost(id)).count();
        (files > 0 || artifacts > 0)
            .then(|| format!("lacks files (checkpoints: {files}, artifacts: {artifacts})"))
    }

    /// Returns whether no running master has an artifact. Any user can name such an artifact, and waiting for it would
    /// keep a dead master from being replaced.
    fn is_lost(&self, id: &str) -> bool {
        let lacks_it = |status: &CopyStatus| matches!(status, CopyStatus::Checked(report) if report.missing_artifacts.contains(id));
        self.statuses.values().all(lacks_it)
    }
}

#[cfg(test)]
mod tests {
    use super::VoterChange::{Promote, Remove};
    use super::*;

    /// Masters 1 to 3 vote. Each letter is the status of one master.
    fn survey(masters: &str) -> CopySurvey {
        let mut statuses = BTreeMap::new();
        for (id, letter) in (1..).zip(masters.chars()) {
            let complete = CopyReport::default();
            let status = match letter {
                '+' => CopyStatus::Checked(complete),
                'c' => CopyStatus::Checked(CopyReport { missing_checkpoint_files: 2, ..complete }),
                'a' => {
                    CopyStatus::Checked(CopyReport { missing_artifacts: ["a".to_owned()].into(), ..complete })
                }
                '3' => CopyStatus::Checked(CopyReport { unheard: vec![3], ..complete }),
                'm' => CopyStatus::Checked(CopyReport { membership: Some(1), ..complete }),
                'u' => CopyStatus::Unsupported,
                _dead => continue,
            };
            statuses.insert(id, status);
        }
        CopySurvey { membership: None, voters: [1, 2, 3].into(), has_checkpoints: true, statuses }
    }

    #[test]
    fn dead_masters_and_lost_artifacts_block_no_change() {
        for (masters, change) in [
            ("++c", Remove(3)),
            ("33-", Remove(3)),
            ("aa-", Remove(3)),
            ("33-3", Promote(4)),
            ("+c++", Promote(4)),
        ] {
            assert_eq!(survey(masters).check(change), Ok(()), "{masters}");
        }
        assert_eq!(CopySurvey { has_checkpoints: false, ..survey("uuu+") }.check(Promote(4)), Ok(()));
    }

    #[test]
    fn a_change_waits_for_a_majority_of_the_new_voters() {
        for (masters, change, expected) in [
            ("+c+", Remove(3), "master 2 lacks files (checkpoints: 2, artifacts: 0)"),
            ("aa+", Remove(3), "master 1 lacks files (checkpoints: 0, artifacts: 1); master 2"),
            ("aau", Remove(3), "master 1 lacks"),
            ("+a-", Remove(3), "master 2 lacks"),
            ("+3+", Remove(3), "master 2 cannot list the files of master 3"),
            ("+m+", Remove(3), "master 2 is still checking"),
            ("+u+", Remove(3), "master 2 must be upgraded"),
            ("+-+", Remove(3), "no majority would remain"),
            ("+++c", Promote(4), "master 4 lacks"),
            ("+c-+", Promote(4), "master 3 does not respond"),
        ] {
            let error = survey(masters).check(change).expect_err(masters).to_string();
            assert!(error.contains(expected), "{masters}: {error}");
        }
    }
}
