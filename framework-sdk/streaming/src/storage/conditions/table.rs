//! The list of a driver's conditions, and the keys of the status that derive from it.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tepui_proto::stream_status::{MAX_PROBLEMS, StreamProblem};
use tepui_std_ext::sync::lock;
use tokio::time::Instant;

use super::stalls::Stall;
use crate::storage::register::StatusSection;

/// Maximum length in characters of an error, a stall's detail, or all warnings.
const MAX_MESSAGE_CHARS: usize = 1000;
/// Maximum length of a note in bytes. There are about a dozen at most, so they fit in the register.
const MAX_NOTE_BYTES: usize = 400;
/// Between batches, the changed message of a problem alone causes a write at most this often.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) enum Condition {
    /// An error that may mean that acknowledged records are lost. It lasts until a commit, and no later error hides it.
    Loss(String),
    /// The error that has stopped this driver.
    Error(String),
    /// The stream waits. This alone is stored in another register.
    Stall(Stall),
    /// The result is wrong or incomplete. It lasts until it is cleared or dismissed.
    Problem(StreamProblem),
    /// Something needs repair, although the stream runs. It ends with the driver.
    Warning(String),
    /// Something may surprise an operator. It lasts until the next list of notes.
    Note(String),
}

/// The current conditions of one driver. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Conditions {
    pub(super) table: Arc<Mutex<ConditionTable>>,
}

#[derive(Debug, Default)]
pub(super) struct ConditionTable {
    pub(super) current: Vec<Condition>,
    refreshed_at: Option<Instant>,
    pub(super) published_batch: u64,
    /// The stream that the sink waits for.
    pub(super) awaited_target: Option<String>,
    /// The sum of the waits for the sink or the bucket that have ended, and were long enough to be reported.
    pub(super) outage_time: Duration,
    /// How long the running batch may take without advancing.
    pub(super) step_timeout: Duration,
}

impl Conditions {
    /// Takes over the conditions that outlive the previous driver.
    pub(crate) fn resume(&self, stored: &StatusSection) {
        let own = self.describe().problems;
        let inherited =
            stored.problems.iter().filter(|problem| own.iter().all(|own| own.kind != problem.kind));

        let current = &mut lock(&self.table).current;
        current.extend(inherited.cloned().map(Condition::Problem));
        current.extend(stored.notes.iter().cloned().map(Condition::Note));
        current.extend(stored.pinned_error.clone().map(Condition::Loss));
    }

    pub(crate) fn report_error(&self, message: &str, may_be_loss: bool) {
        let current = &mut lock(&self.table).current;
        current.push(Condition::Error(shorten(message)));
        if may_be_loss && !current.iter().any(|condition| matches!(condition, Condition::Loss(_))) {
            current.push(Condition::Loss(shorten(message)));
        }
    }

    pub(crate) fn clear_loss(&self) {
        lock(&self.table).current.retain(|condition| !matches!(condition, Condition::Loss(_)));
    }

    pub(crate) fn set_warnings(&self, warnings: impl IntoIterator<Item = String>) {
        let current = &mut lock(&self.table).current;
        current.retain(|condition| !matches!(condition, Condition::Warning(_)));
        current.extend(warnings.into_iter().map(Condition::Warning));
    }

    pub(crate) fn set_notes(&self, notes: Vec<String>) {
        let current = &mut lock(&self.table).current;
        current.retain(|condition| !matches!(condition, Condition::Note(_)));
        for mut note in notes {
            note.truncate(note.floor_char_boundary(MAX_NOTE_BYTES));
            current.push(Condition::Note(note));
        }
    }

    /// Sets the keys of `status` that derive from the conditions.
    pub(crate) fn describe_in(&self, status: &mut StatusSection) {
        let mut warnings = Vec::new();
        let mut error = None;
        status.pinned_error = None;
        status.problems.clear();
        status.notes.clear();

        for condition in &lock(&self.table).current {
            match condition {
                Condition::Loss(message) => status.pinned_error = Some(message.clone()),
                Condition::Error(message) => error = Some(message.clone()),
                Condition::Stall(_) => {}
                Condition::Problem(problem) => status.problems.push(problem.clone()),
                Condition::Warning(message) => warnings.push(message.clone()),
                Condition::Note(message) => status.notes.push(message.clone()),
            }
        }

        status.problems.sort_by(|left, right| left.kind.cmp(&right.kind));
        status.problems.truncate(MAX_PROBLEMS);
        status.warning = (!warnings.is_empty()).then(|| shorten(&warnings.join("; ")));
        status.error = match (&status.pinned_error, error) {
            (Some(loss), Some(error)) if *loss != error => Some(format!("{loss}; after a restart: {error}")),
            (loss, error) => error.or_else(|| loss.clone()),
        };
    }

    /// Returns a status that has only those keys.
    pub(crate) fn describe(&self) -> StatusSection {
        let mut status = StatusSection::default();
        self.describe_in(&mut status);
        status
    }

    /// Returns whether the difference from the `stored` conditions is worth a write of its own.
    pub(crate) fn needs_write(&self, stored: &StatusSection, now: Instant) -> bool {
        let current = self.describe();
        let has_same_texts = current.warning == stored.warning && current.notes == stored.notes;
        if current.problems == stored.problems {
            return !has_same_texts;
        }

        let kinds = current.problems.iter().map(|problem| &problem.kind);
        let has_same_kinds = kinds.eq(stored.problems.iter().map(|problem| &problem.kind));
        let mut table = lock(&self.table);
        if has_same_texts
            && has_same_kinds
            && table.refreshed_at.is_some_and(|at| now < at + REFRESH_INTERVAL)
        {
            return false;
        }

        table.refreshed_at = Some(now);
        true
    }
}

pub(super) fn shorten(message: &str) -> String {
    message.chars().take(MAX_MESSAGE_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::conditions::ProblemKind;

    const KIND: ProblemKind = ProblemKind("example");

    #[test]
    fn losses_problems_and_notes_outlive_their_driver() {
        let first = Conditions::default();
        first.report_error("a WAL is gone", true);
        first.raise(KIND, "it is broken", "fix it");
        first.set_warnings(vec!["one".to_owned(), "two".to_owned()]);
        first.set_notes(vec!["b".to_owned(), "a".to_owned()]);

        let stored = first.describe();
        assert_eq!(stored.error.as_deref(), Some("a WAL is gone"));
        assert_eq!(stored.warning.as_deref(), Some("one; two"));
        assert_eq!(stored.notes, ["b", "a"]);
        assert_eq!(stored.problems[0].to_string(), "example: it is broken; fix it");

        let second = Conditions::default();
        second.resume(&stored);
        assert_eq!(second.describe(), StatusSection { warning: None, ..stored });

        second.set_problem(KIND, None, "fix it");
        second.set_notes(Vec::new());
        second.clear_loss();
        assert_eq!(second.describe(), StatusSection::default());
    }

    #[test]
    fn no_later_error_hides_a_loss() {
        let conditions = Conditions::default();
        conditions.resume(&StatusSection { pinned_error: Some("lost".to_owned()), ..Default::default() });
        conditions.report_error("refused", true);
        assert_eq!(conditions.describe().error.unwrap(), "lost; after a restart: refused");
    }

    #[test]
    fn only_the_changed_message_of_a_problem_waits_for_its_write() {
        let conditions = Conditions::default();
        let now = Instant::now();
        assert!(!conditions.needs_write(&StatusSection::default(), now));

        conditions.raise(KIND, "for 1s", "fix it");
        assert!(conditions.needs_write(&StatusSection::default(), now));

        let stored = conditions.describe();
        conditions.raise(KIND, "for 2s", "fix it");
        assert!(!conditions.needs_write(&stored, now));

        let later = now + REFRESH_INTERVAL;
        assert!(conditions.needs_write(&stored, later));
        assert!(!conditions.needs_write(&stored, later));

        conditions.set_warnings(vec!["new".to_owned()]);
        assert!(conditions.needs_write(&stored, later));

        conditions.set_warnings(Vec::new());
        conditions.clear(KIND);
        assert!(conditions.needs_write(&stored, later));
    }
}
