//! Restart policies: the `supervision` sections of a job file, for slots and for a receiver's components.

use std::time::Duration;

use tepui_job_file::keys::{Key, KeyGroup};

use crate::language::job::parse::section::Section;
use crate::language::job::parse::validate::DAY;

const STRATEGIES: [(&str, Strategy); 2] =
    [("one_for_one", Strategy::OneForOne), ("all_for_one", Strategy::AllForOne)];
const ON_EXHAUSTED: [(&str, OnExhausted); 2] =
    [("escalate", OnExhausted::Escalate), ("stop", OnExhausted::Stop)];

pub(crate) const SLOT_KEYS: KeyGroup = KeyGroup {
    reference: "supervision",
    keys: &[
        Key::integer("max_restarts", 0, 1_000_000)
            .default("10")
            .about("Retries allowed per window, {min} to {max}"),
        Key::duration("within", Duration::from_secs(1), DAY)
            .default("60s")
            .about("That window, {min} to {max}"),
        Key::choice("on_exhausted", &ON_EXHAUSTED)
            .default("escalate")
            .about("`\"escalate\"` restarts the driver; `\"stop\"` stops the job"),
    ],
    includes: &[],
};

pub(super) const RECEIVER_KEYS: KeyGroup = KeyGroup {
    reference: "HTTP and TCP sources",
    keys: &[
        Key::integer("supervision.max_restarts", 0, 1_000_000)
            .default("10")
            .about("Restarts of receiver components allowed per window, {min} to {max}"),
        Key::duration("supervision.within", Duration::from_secs(1), DAY)
            .default("60s")
            .about("That window, {min} to {max}"),
        Key::choice("supervision.on_exhausted", &ON_EXHAUSTED)
            .default("escalate")
            .about("`\"escalate\"` restarts the executor; `\"stop\"` leaves the component down"),
        Key::choice("supervision.strategy", &STRATEGIES)
            .default("one_for_one")
            .about("Restart the failed component, or all of them with `\"all_for_one\"`"),
    ],
    includes: &[],
};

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
    RestartPolicy { strategy: section.choice("strategy", &STRATEGIES), ..read_one_for_one(section) }
}

/// Reads a one-for-one restart policy: how many restarts are allowed, and what happens after that.
pub(crate) fn read_one_for_one(section: &mut Section<'_>) -> RestartPolicy {
    RestartPolicy {
        max_restarts: section.integer("max_restarts"),
        within: section.duration("within"),
        on_exhausted: section.choice("on_exhausted", &ON_EXHAUSTED),
        strategy: Strategy::OneForOne,
    }
}
