//! Restart policies: the `supervision` sections of a job file, for slots and for a receiver's components.

use std::time::Duration;

use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::DAY;

/// Limits how often components are restarted, and sets what happens after that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RestartPolicy {
    pub max_restarts: u64,
    /// The sliding window in which restarts are counted.
    pub within: Duration,
    pub on_exhausted: OnExhausted,
    pub strategy: Strategy,
}

/// What happens when the restart limit is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnExhausted {
    /// The executor exits. For a slot, the driver exits.
    Escalate,
    /// The component stays down. For a slot, the job stops.
    Stop,
}

/// Which components are restarted when one fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Strategy {
    OneForOne,
    AllForOne,
}

pub(super) fn read_restart_policy(section: &mut Section<'_>) -> RestartPolicy {
    RestartPolicy {
        strategy: section.choice(
            "strategy",
            &[("one_for_one", Strategy::OneForOne), ("all_for_one", Strategy::AllForOne)],
            Some(Strategy::OneForOne),
        ),
        ..read_one_for_one(section)
    }
}

/// Reads a one-for-one restart policy: how many restarts are allowed, and what happens after that.
pub(crate) fn read_one_for_one(section: &mut Section<'_>) -> RestartPolicy {
    RestartPolicy {
        max_restarts: section.integer("max_restarts", 10, 0, 1_000_000),
        within: section.duration("within", Duration::from_secs(1), DAY).unwrap_or(Duration::from_secs(60)),
        on_exhausted: section.choice(
            "on_exhausted",
            &[("escalate", OnExhausted::Escalate), ("stop", OnExhausted::Stop)],
            Some(OnExhausted::Escalate),
        ),
        strategy: Strategy::OneForOne,
    }
}
