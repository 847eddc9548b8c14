//! Task tracking of the scheduler session: automatic reconciliation and deduplication of status updates.
//!
//! It tracks non-terminal tasks, updates that the framework is processing, and updates that it has acknowledged. A
//! retried update is delivered once per process; after a restart of the framework it is delivered again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;

use bytes::Bytes;

use super::super::calls;
use super::input::Command;
use crate::v1;
use crate::v1::scheduler::Call;
use crate::v1::scheduler::call::reconcile;

/// Maximum tasks per RECONCILE call, to bound the size of a call.
const RECONCILE_CHUNK: usize = 500;
/// Maximum tasks reconciled at once. Reconciliation goes before all other calls, and a newly elected master is busy
/// re-registering agents.
const PART: usize = 2 * RECONCILE_CHUNK;
/// Delay between two parts of a reconciliation round.
const NEXT_PART_MS: u64 = 250;
/// Number of acknowledged updates that are remembered, so that a retry is acknowledged again without being delivered.
const TAKEN_LIMIT: usize = 4096;

#[derive(Debug, Clone, Default)]
pub(super) struct Tasks {
    known: BTreeMap<String, Known>,
    /// Tasks that the driver is reconciling and that have had no update yet.
    unanswered: BTreeSet<String>,
    /// Last task ID sent in the current round, while later ones are still to be sent.
    asked_up_to: Option<String>,
    in_hand: BTreeSet<Bytes>,
    taken: BTreeSet<Bytes>,
    taken_order: VecDeque<Bytes>,
}

#[derive(Debug, Clone, Default)]
struct Known {
    agent_id: Option<v1::AgentId>,
    /// Absent until the first update.
    state: Option<v1::TaskState>,
}

/// What to do with an update.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum Verdict {
    Deliver,
    /// The update was already acknowledged, but the acknowledgement was lost.
    AcknowledgeAgain(Command),
    /// The framework is already processing the update, or it carries no change.
    Drop,
}

impl Tasks {
    /// Starts tracking tasks when their launch is sent.
    pub(super) fn launching(&mut self, launched: &[(v1::TaskId, Option<v1::AgentId>)]) {
        for (task_id, agent_id) in launched {
            let known = self.known.entry(task_id.value().to_owned()).or_default();
            known.agent_id = agent_id.clone().or(known.agent_id.take());
        }
    }

    /// Forgets tasks whose launch certainly had no effect.
    pub(super) fn not_launched(&mut self, launched: &[(v1::TaskId, Option<v1::AgentId>)]) {
        for (task_id, _) in launched {
            if self.known.get(task_id.value()).is_some_and(|known| known.state.is_none()) {
                self.known.remove(task_id.value());
                self.unanswered.remove(task_id.value());
            }
        }
    }

    pub(super) fn on_update(&mut self, status: &v1::TaskStatus) -> Verdict {
        if let Some(uuid) = &status.uuid {
            if self.in_hand.contains(uuid) {
                return Verdict::Drop;
            }
            if self.taken.contains(uuid) {
                return Command::acknowledge(status).map_or(Verdict::Drop, Verdict::AcknowledgeAgain);
            }
        }
        let task_id = status.task_id.as_ref().map(|id| id.value().to_owned()).unwrap_or_default();
        let asked = self.unanswered.remove(&task_id);
        let before = self.known.get(&task_id).and_then(|known| known.state);
        let state = status.state.and_then(|state| v1::TaskState::try_from(state).ok());
        let is_over = state.is_some_and(|state| state.is_terminal() || state == v1::TaskState::TaskUnknown);
        if is_over {
            self.known.remove(&task_id);
        } else {
            let known = self.known.entry(task_id).or_default();
            known.state = state;
            known.agent_id = status.agent_id.clone().or(known.agent_id.take());
        }
        let is_answer = status.reason == Some(v1::task_status::Reason::Reconciliation as i32);
        if asked && is_answer && status.uuid.is_none() && before.is_some() && before == state {
            return Verdict::Drop;
        }
        self.in_hand.extend(status.uuid.clone());
        Verdict::Deliver
    }

    /// Records that the framework acknowledged an update.
    pub(super) fn taken(&mut self, uuid: &Bytes) {
        self.in_hand.remove(uuid);
        if self.taken.insert(uuid.clone()) {
            self.taken_order.push_back(uuid.clone());
        }
        if self.taken_order.len() > TAKEN_LIMIT
            && let Some(oldest) = self.taken_order.pop_front()
        {
            self.taken.remove(&oldest);
        }
    }

    /// Starts reconciling all non-terminal tasks.
    pub(super) fn ask_about_all(&mut self) {
        self.unanswered = self.known.keys().cloned().collect();
        self.asked_up_to = None;
    }

    /// Handles a RECONCILE call by the framework itself, whose updates must all be delivered.
    pub(super) fn framework_asks(&mut self, call: &Call) {
        match call.reconcile.as_ref().map(|reconcile| reconcile.tasks.as_slice()) {
            None | Some([]) => self.unanswered.clear(),
            Some(tasks) => tasks.iter().filter_map(|task| task.task_id.as_ref()).for_each(|task_id| {
                self.unanswered.remove(task_id.value());
            }),
        }
    }

    pub(super) fn has_unanswered(&self) -> bool {
        !self.unanswered.is_empty()
    }

    /// Returns whether [`Self::questions`] has started a round and not yet covered all tasks.
    pub(super) fn is_in_a_round(&self) -> bool {
        self.asked_up_to.is_some()
    }

    /// Returns when to reconcile next, if any task is pending: soon for the next part of a round, after `again_ms` for
    /// a new round.
    pub(super) fn ask_at_ms(&self, now_ms: u64, again_ms: u64) -> Option<u64> {
        let wait_ms = if self.is_in_a_round() { NEXT_PART_MS } else { again_ms };
        self.has_unanswered().then(|| now_ms.saturating_add(wait_ms))
    }

    /// Returns the RECONCILE calls for the next part of the pending tasks.
    pub(super) fn questions(&mut self) -> Vec<Call> {
        let from = self.asked_up_to.take().map_or(Bound::Unbounded, Bound::Excluded);
        let mut open = self.unanswered.range((from, Bound::Unbounded));
        let part: Vec<&String> = open.by_ref().take(PART).collect();
        self.asked_up_to = open.next().and(part.last().map(|last| (*last).clone()));
        let asked: Vec<_> = part
            .into_iter()
            .map(|task_id| reconcile::Task {
                task_id: Some(v1::TaskId { value: Some(task_id.clone()) }),
                agent_id: self.known.get(task_id).and_then(|known| known.agent_id.clone()),
            })
            .collect();
        asked.chunks(RECONCILE_CHUNK).map(|tasks| calls::reconcile(tasks.to_vec())).collect()
    }

    #[cfg(test)]
    pub(super) fn known(&self) -> Vec<&str> {
        self.known.keys().map(String::as_str).collect()
    }
}
