//! Warm pool: briefly keeps containers whose short command exited cleanly, so that the next command of the same
//! framework, user and size can reuse their runtime directory, cgroups and shim. This module only does the bookkeeping
//! and has no I/O.
//!
//! ```text
//! runs ─ exits cleanly ─► ended ─ its task is forgotten ─► free ─► taken by the next command
//!                           └─ expired: removed with its task  └─ expired: removed
//! ```
//! A container is reused only after its task is forgotten. Until then its exit record is needed, and its shim is still
//! the task's process.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use tepui_agent_core::ResourceLimits;

use super::nursery::Waiting;
use crate::supervise::next;

/// How long a container stays in the pool after its command exits. Its shim waits longer than this.
pub(super) const KEPT: Duration = next::WAIT.checked_div(2).expect("the divisor is not zero");
/// Pool size at which no more containers are requested for it. Each has a process of about 0.2 MB.
const SPARES_MAX: usize = 256;
/// Minimum number of launches within `KEPT` for the pool to be worth using.
const STARTS_MIN: usize = 8;

/// What two commands must have in common for reuse. No limit has to change then, and the little memory that stays
/// charged to the cgroups does not come from another tenant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Kind {
    pub(super) framework_id: String,
    /// The command's user, or else the framework's.
    pub(super) user: String,
    pub(super) allowance: ResourceLimits,
}

/// A container in the warm pool.
#[derive(Debug)]
pub(super) struct Spare {
    pub(super) container_id: String,
    pub(super) kind: Kind,
    pub(super) supervisor: Waiting,
    pub(super) ended_at: Instant,
}

/// The warm pool of one agent.
#[derive(Debug, Default)]
pub(super) struct Spares {
    /// Times of the latest launches, oldest first.
    starts: VecDeque<Instant>,
    ended: BTreeMap<String, Spare>,
    free: Vec<Spare>,
}

impl Spares {
    /// Records a launch. Returns a pooled container for it, if there is one, and whether its container should be pooled
    /// afterwards.
    pub(super) fn start(&mut self, kind: &Kind, now: Instant) -> (Option<Spare>, bool) {
        let oldest = (self.starts.len() == STARTS_MIN).then(|| self.starts.pop_front()).flatten();
        self.starts.push_back(now);
        // Take the newest, so that surplus containers expire.
        let place = self.free.iter().rposition(|spare| spare.kind == *kind && is_recent(spare.ended_at, now));
        let spare = place.map(|place| self.free.remove(place));
        let has_room = self.ended.len() + self.free.len() < SPARES_MAX;
        (spare, has_room && oldest.is_some_and(|oldest| is_recent(oldest, now)))
    }

    /// Adds a container whose shim waits for another command.
    pub(super) fn ended(&mut self, spare: Spare) {
        self.ended.insert(spare.container_id.clone(), spare);
    }

    /// Records that a container's task is forgotten. Returns whether the pool keeps it; if not, the caller must remove
    /// it.
    pub(super) fn forgotten(&mut self, container_id: &str) -> bool {
        self.ended.remove(container_id).map(|spare| self.free.push(spare)).is_some()
    }

    /// Drops the entries that have expired by `now`. Returns the containers that the caller must remove.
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
            allowance: ResourceLimits { mem_bytes, ..Default::default() },
        }
    }

    fn spare(container_id: &str, ended_at: Instant) -> Spare {
        let supervisor = Waiting { id: 1 };
        Spare { container_id: container_id.to_owned(), kind: kind("f", 1), supervisor, ended_at }
    }

    #[test]
    fn only_forgotten_containers_are_reused_once_for_the_same_framework_user_and_size() {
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
    fn every_expired_container_is_removed_by_the_pool_or_with_its_task() {
        let (mut spares, now) = (Spares::default(), Instant::now());
        for id in ["forgotten", "remembered"] {
            spares.ended(spare(id, now));
        }
        assert!(spares.forgotten("forgotten"));
        assert_eq!(spares.expire(now + KEPT / 2), Vec::<String>::new());
        assert!(spares.start(&kind("f", 1), now + KEPT).0.is_none());
        assert_eq!(spares.expire(now + KEPT), ["forgotten"]);
        assert!(!spares.forgotten("remembered"), "it is removed with its task");
    }

    #[test]
    fn containers_are_pooled_only_on_a_busy_agent_with_free_pool_capacity() {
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
