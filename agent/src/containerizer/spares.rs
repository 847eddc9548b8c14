//! Containers whose short command has ended cleanly, kept for a moment so that the next command of the same framework, user and size can have their
//! folder, control groups and supervising process. Owns which may be taken and when they go; touches nothing.
//!
//! ```text
//! runs ─ ends cleanly ─► ended ─ its task is forgotten ─► free ─► taken by the next command
//!                          └─ too old: removed with its task     └─ too old: removed
//! ```
//! Only a forgotten one is given away: until then its exit record is needed, and its process is that of its task.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use tepui_agent_core::Allowance;

use super::nursery::Waiting;
use crate::supervise::next;

/// From the end of its command; its supervising process waits longer.
pub(super) const KEPT: Duration = next::WAIT.checked_div(2).expect("a half");
/// No more are asked for while there are so many. Each has a process of some 0.2 MB.
const SPARES_MAX: usize = 256;
/// An agent that starts fewer commands in the time that spares are kept has no use for any.
const STARTS_MIN: usize = 8;

/// What two commands must have in common: no limit has to change, and what little the first leaves on the account of its groups is no
/// stranger's.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Kind {
    pub(super) framework_id: String,
    /// As its command names it, or else its framework.
    pub(super) user: String,
    pub(super) allowance: Allowance,
}

/// One such container.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) container_id: String,
    pub(super) kind: Kind,
    pub(super) supervisor: Waiting,
    pub(super) ended_at: Instant,
}

/// Those of one agent.
#[derive(Debug, Default)]
pub(super) struct Spares {
    /// Of the latest commands, oldest first.
    starts: VecDeque<Instant>,
    ended: BTreeMap<String, Spare>,
    free: Vec<Spare>,
}

impl Spares {
    /// Notes the start of a command. Returns a spare for it, if there is one, and whether its container is wanted afterwards.
    pub(super) fn start(&mut self, kind: &Kind, now: Instant) -> (Option<Spare>, bool) {
        let oldest = (self.starts.len() == STARTS_MIN).then(|| self.starts.pop_front()).flatten();
        self.starts.push_back(now);
        // The newest, so that those which are too many grow old.
        let place = self.free.iter().rposition(|spare| spare.kind == *kind && is_recent(spare.ended_at, now));
        let spare = place.map(|place| self.free.remove(place));
        let has_room = self.ended.len() + self.free.len() < SPARES_MAX;
        (spare, has_room && oldest.is_some_and(|oldest| is_recent(oldest, now)))
    }

    /// Notes a container whose supervising process waits for another command.
    pub(super) fn ended(&mut self, spare: Spare) {
        self.ended.insert(spare.container_id.clone(), spare);
    }

    /// Notes that nobody asks about a container any more. Returns whether it is kept; if not, it is the caller's to remove.
    pub(super) fn forgotten(&mut self, container_id: &str) -> bool {
        self.ended.remove(container_id).map(|spare| self.free.push(spare)).is_some()
    }

    /// Gives up those that are too old by then. Returns the containers that are the caller's to remove.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<String> {
        self.ended.retain(|_, spare| is_recent(spare.ended_at, now));
        let old = self.free.extract_if(.., |spare| !is_recent(spare.ended_at, now));
        old.map(|spare| spare.container_id).collect()
    }
}

fn is_recent(at: Instant, now: Instant) -> bool {
    now.saturating_duration_since(at) < KEPT
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(framework_id: &str, mem_bytes: u64) -> Kind {
        Kind {
            framework_id: framework_id.to_owned(),
            user: String::new(),
            allowance: Allowance { mem_bytes, ..Default::default() },
        }
    }

    fn spare(container_id: &str, ended_at: Instant) -> Spare {
        let supervisor = Waiting { id: 1 };
        Spare { container_id: container_id.to_owned(), kind: kind("f", 1), supervisor, ended_at }
    }

    #[test]
    fn only_what_is_forgotten_goes_to_the_same_framework_and_size_and_only_once() {
        let (mut spares, now) = (Spares::default(), Instant::now());
        let take = |spares: &mut Spares, kind| spares.start(&kind, now).0.map(|spare| spare.container_id);
        spares.ended(spare("a", now));
        assert_eq!(take(&mut spares, kind("f", 1)), None, "its exit record is needed");
        assert!(spares.forgotten("a") && !spares.forgotten("other"));
        assert_eq!((take(&mut spares, kind("g", 1)), take(&mut spares, kind("f", 2))), (None, None));
        assert_eq!(take(&mut spares, Kind { user: "other".to_owned(), ..kind("f", 1) }), None);
        assert_eq!(take(&mut spares, kind("f", 1)).as_deref(), Some("a"));
        assert_eq!(take(&mut spares, kind("f", 1)), None);
        assert_eq!(spares.expire(now + KEPT), Vec::<String>::new());
    }

    #[test]
    fn each_that_grows_old_is_removed_by_somebody() {
        let (mut spares, now) = (Spares::default(), Instant::now());
        for id in ["forgotten", "remembered"] {
            spares.ended(spare(id, now));
        }
        assert!(spares.forgotten("forgotten"));
        assert_eq!(spares.expire(now + KEPT / 2), Vec::<String>::new());
        assert!(spares.start(&kind("f", 1), now + KEPT).0.is_none());
        assert_eq!(spares.expire(now + KEPT), ["forgotten"]);
        assert!(!spares.forgotten("remembered"), "it goes with its task");
    }

    #[test]
    fn spares_are_wanted_by_a_busy_agent_that_has_room() {
        let (mut spares, now) = (Spares::default(), Instant::now());
        let wanted = |spares: &mut Spares, now| spares.start(&kind("f", 1), now).1;
        assert!((0..STARTS_MIN).all(|_| !wanted(&mut spares, now)));
        assert!(wanted(&mut spares, now));
        (0..SPARES_MAX).for_each(|number| spares.ended(spare(&number.to_string(), now)));
        assert!(!wanted(&mut spares, now));
        spares.expire(now + KEPT);
        assert!(!wanted(&mut spares, now + KEPT));
    }
}
