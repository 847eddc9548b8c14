//! Resumes the evictions of the previous leader.
//!
//! Its claims are lost, so the room that it made would be offered to the first framework to subscribe, whose tasks
//! would be evicted in turn. If the registry shows a recent eviction, offers therefore wait until its beneficiary has
//! had time to state its demand again.

use std::collections::BTreeSet;

use super::Queue;
use super::departures::beneficiary_of;
use super::view::DemandKey;
use crate::ids::{AgentId, DRIVERS_FRAMEWORK};
use crate::master::Context;
use crate::master::offers::usage::UsageTracker;
use crate::registry::TaskRow;
use crate::status::wall_ms_of;

/// The room of a victim that ended earlier than this has long been handed over.
const RECENT_MS: u64 = 15_000;
/// Time for a framework to state its demands once it has subscribed.
const STATEMENT_MS: u64 = 1_000;
const MAX_PAUSE_MS: u64 = 10_000;
const POLL_INTERVAL_MS: u64 = 100;

#[derive(Debug, Default)]
pub(super) enum Recovery {
    #[default]
    NotStarted,
    Paused(Pause),
    /// The next pass serves these demands first.
    Resuming(BTreeSet<DemandKey>),
    Done,
}

#[derive(Debug, Default)]
pub(super) struct Pause {
    beneficiaries: BTreeSet<DemandKey>,
    agents: BTreeSet<AgentId>,
    until_ms: u64,
}

impl Recovery {
    pub(super) fn is_paused(&self) -> bool {
        matches!(self, Self::Paused(_))
    }

    /// Returns whether the previous leader evicted tasks for this demand.
    pub(super) fn is_beneficiary(&self, key: &DemandKey) -> bool {
        match self {
            Self::Paused(Pause { beneficiaries, .. }) | Self::Resuming(beneficiaries) => {
                beneficiaries.contains(key)
            }
            Self::NotStarted | Self::Done => false,
        }
    }
}

impl Queue {
    /// Advances the recovery. While there is one, returns whether offers must pause.
    pub(crate) fn recover_evictions(&mut self, cx: &Context, usage: &UsageTracker) -> Option<bool> {
        let now_ms = cx.now.cluster_ms;
        self.pacing.wake_ms = None;
        let mut pause = match std::mem::replace(&mut self.recovery, Recovery::Done) {
            Recovery::NotStarted => self.read_kill_markers(cx),
            Recovery::Paused(pause) => pause,
            Recovery::Resuming(_) | Recovery::Done => return None,
        };
        if pause.beneficiaries.is_empty() {
            return None;
        }

        if have_all_returned(cx, usage, &pause) {
            pause.until_ms = pause.until_ms.min(now_ms + STATEMENT_MS);
        }
        if now_ms < pause.until_ms {
            self.recovery = Recovery::Paused(pause);
            self.pacing.wake_at(now_ms + POLL_INTERVAL_MS);
            return Some(true);
        }

        self.recovery = Recovery::Resuming(pause.beneficiaries);
        self.force_pass();
        Some(false)
    }

    fn read_kill_markers(&mut self, cx: &Context) -> Pause {
        let now = cx.now;
        let mut pause = Pause { until_ms: now.cluster_ms + MAX_PAUSE_MS, ..Pause::default() };
        let is_recent = |row: &TaskRow| {
            let ended_wall_ms = row.last_status().as_ref().and_then(wall_ms_of);
            ended_wall_ms.is_none_or(|wall_ms| now.wall_ms < wall_ms.saturating_add(RECENT_MS))
        };

        let killed =
            cx.registry.tasks.values().filter(|row| row.kill_requested && row.unreachable_wall_ms.is_none());
        let ended = cx.registry.history.values().flat_map(|history| {
            history.iter().rev().filter(|row| row.kill_requested).take_while(|row| is_recent(row))
        });
        for row in killed.chain(ended) {
            let preemption = row.decode().kill.and_then(|marker| marker.preemption);
            if let Some(preemption) = &preemption {
                pause.beneficiaries.insert(beneficiary_of(preemption));
                pause.agents.insert(row.agent.clone());
            }
            if !row.state().is_terminal() {
                self.departures.insert(&row.key, preemption.map(|boxed| *boxed), now.cluster_ms);
            }
        }
        pause
    }
}

fn have_all_returned(cx: &Context, usage: &UsageTracker, pause: &Pause) -> bool {
    let has_framework_returned = |key: &DemandKey| {
        key.framework.as_str() == DRIVERS_FRAMEWORK
            || !cx.registry.frameworks.contains_key(&key.framework)
            || cx.framework_stream(&key.framework).is_some()
    };
    let has_agent_returned = |agent: &AgentId| !usage.has_agent(agent) || cx.is_registered(agent);

    pause.beneficiaries.iter().all(has_framework_returned) && pause.agents.iter().all(has_agent_returned)
}
