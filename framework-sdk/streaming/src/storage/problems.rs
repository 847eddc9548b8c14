//! Problem reporting: what makes the result of a running stream wrong or incomplete, with the remedy.
//!
//! Every write of the job's register includes the current problems, so one that a batch raises is committed with it.
//! The next driver takes them over. A problem therefore lasts until its source clears it or an operator dismisses it.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tepui_proto::stream_status::{MAX_PROBLEMS, StreamProblem};
use tepui_std_ext::sync::lock;
use tokio::time::Instant;
use tracing::info;

/// Between batches, a changed message alone causes a write at most this often.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// The name of a kind of problem, in snake case. It is part of the JSON output, so it never changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ProblemKind(pub(crate) &'static str);

/// An operator's request to remove a problem. It applies once, when the next driver claims the register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dismissal {
    pub(crate) kind: String,
    /// The newest driver generation at the time of the request.
    pub(crate) generation: u64,
}

impl Dismissal {
    /// Removes the problem from those that generation `writer` has stored, unless that came after the request.
    pub(crate) fn apply(&self, writer: u64, problems: &mut Vec<StreamProblem>) {
        if writer <= self.generation {
            problems.retain(|problem| problem.kind != self.kind);
        }
    }
}

/// The current problems of one driver. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProblemTracker {
    state: Arc<Mutex<TrackerState>>,
}

#[derive(Debug, Default)]
struct TrackerState {
    problems: BTreeMap<String, StreamProblem>,
    refreshed_at: Option<Instant>,
}

impl ProblemTracker {
    /// Raises a problem, or replaces the one of that kind. Users who may not read the job's input see both texts, so
    /// they must not quote records.
    pub(crate) fn raise(&self, kind: ProblemKind, message: &str, remedy: &str) {
        let problem = StreamProblem::new(kind.0, message, remedy);
        let previous = lock(&self.state).problems.insert(kind.0.to_owned(), problem.clone());
        if previous.is_none() {
            info!(%problem, "problem raised");
        }
    }

    /// Raises a problem of `job` that nothing clears, and adds to its remedy how to dismiss it.
    pub(crate) fn raise_until_dismissed(&self, kind: ProblemKind, job: &str, message: &str, remedy: &str) {
        self.raise(kind, message, &format!("{remedy}; then run `tepui stream dismiss {job} {}`", kind.0));
    }

    pub(crate) fn clear(&self, kind: ProblemKind) {
        if lock(&self.state).problems.remove(kind.0).is_some() {
            info!(kind = kind.0, "problem cleared");
        }
    }

    /// Raises a problem if there is a `message`, and clears it otherwise.
    pub(crate) fn set(&self, kind: ProblemKind, message: Option<&str>, remedy: &str) {
        match message {
            Some(message) => self.raise(kind, message, remedy),
            None => self.clear(kind),
        }
    }

    /// Takes over the problems that the previous driver has stored.
    pub(crate) fn resume(&self, stored: &[StreamProblem]) {
        let mut state = lock(&self.state);
        for problem in stored {
            state.problems.entry(problem.kind.clone()).or_insert_with(|| problem.clone());
        }
    }

    pub(crate) fn list(&self) -> Vec<StreamProblem> {
        lock(&self.state).problems.values().take(MAX_PROBLEMS).cloned().collect()
    }

    /// Returns whether the difference from the `stored` problems is worth a write of its own.
    pub(crate) fn needs_write(&self, stored: &[StreamProblem], now: Instant) -> bool {
        let current = self.list();
        if current == stored {
            return false;
        }

        let has_same_kinds =
            current.iter().map(|problem| &problem.kind).eq(stored.iter().map(|problem| &problem.kind));
        let mut state = lock(&self.state);
        if has_same_kinds && state.refreshed_at.is_some_and(|at| now < at + REFRESH_INTERVAL) {
            return false;
        }

        state.refreshed_at = Some(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIND: ProblemKind = ProblemKind("example");

    #[test]
    fn a_problem_outlives_its_driver_until_it_is_cleared() {
        let first = ProblemTracker::default();
        first.raise(KIND, "it is broken", "fix it");

        let second = ProblemTracker::default();
        second.resume(&first.list());
        assert_eq!(second.list()[0].to_string(), "example: it is broken; fix it");

        second.set(KIND, None, "fix it");
        assert!(second.list().is_empty());
    }

    #[test]
    fn a_dismissal_does_not_hide_what_a_later_driver_raises() {
        let dismissal = Dismissal { kind: "a".to_owned(), generation: 3 };
        let mut problems = vec![StreamProblem::new("a", "", ""), StreamProblem::new("b", "", "")];

        dismissal.apply(4, &mut problems);
        assert_eq!(problems.len(), 2);

        dismissal.apply(3, &mut problems);
        assert_eq!(problems, [StreamProblem::new("b", "", "")]);
    }

    #[test]
    fn only_a_changed_message_waits_for_its_write() {
        let tracker = ProblemTracker::default();
        let now = Instant::now();
        assert!(!tracker.needs_write(&[], now));

        tracker.raise(KIND, "for 1s", "fix it");
        assert!(tracker.needs_write(&[], now));

        let stored = tracker.list();
        tracker.raise(KIND, "for 2s", "fix it");
        assert!(!tracker.needs_write(&stored, now));
        assert!(tracker.needs_write(&stored, now + REFRESH_INTERVAL));

        tracker.clear(KIND);
        assert!(tracker.needs_write(&stored, now + REFRESH_INTERVAL));
    }
}
