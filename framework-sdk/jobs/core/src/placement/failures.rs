//! Recent failures of instances that can move. The next task of such an index prefers another agent.

use std::collections::{BTreeMap, VecDeque};

use crate::context::Deadlines;
use crate::job::Job;
use crate::service::is_pinned;
use crate::storage::records::{RecordId, TaskRecord, push_bounded};
use crate::tasks::TaskEnd;

const MAX_AGENTS: usize = 8;
/// The failure of a task that was healthy for this long says nothing about its agent.
const STABLE_MS: u64 = 60_000;
/// How long after its backoff the demand of an index excludes those agents.
const AVOID_MS: u64 = 3_000;

/// The agents on which each index has failed in a row, oldest first.
#[derive(Default)]
pub(super) struct RecentFailures {
    version: u64,
    agents: BTreeMap<u32, VecDeque<String>>,
}

impl RecentFailures {
    pub(super) fn list(&self, version: u64, index: u32) -> Option<&VecDeque<String>> {
        if version == self.version { self.agents.get(&index) } else { None }
    }
}

impl Job {
    /// Returns the agents that the job's demand excludes for now, because a directed offer is used without a choice.
    pub(crate) fn list_avoided_agents(&self, expiries: &mut Deadlines) -> Vec<&str> {
        let mut avoided = Vec::new();
        for index in &self.service.wanted {
            if let Some(failed) = self.placement.failures.list(self.record.version, *index)
                && let Some((_, end_ms)) = self.service.backoffs.get(index)
                && !expiries.has_elapsed(*end_ms, AVOID_MS)
            {
                avoided.extend(failed.iter().map(String::as_str));
            }
        }
        avoided
    }

    /// Records what the end of a service's task means for the placement of its successor.
    pub(crate) fn note_instance_end(&mut self, now_ms: u64, task: &TaskRecord, outcome: TaskEnd) {
        if outcome == TaskEnd::NotStarted {
            return;
        }

        if let Some(owner) = self.placement.owners.get_mut(&task.index)
            && !std::mem::replace(&mut owner.record.may_have_data, true)
        {
            self.unsaved.insert(RecordId::Reservation { index: task.index });
        }
        if is_pinned(self.spec()) || task.version != self.record.version {
            return;
        }

        let failures = &mut self.placement.failures;
        if failures.version != task.version {
            *failures = RecentFailures { version: task.version, ..RecentFailures::default() };
        }

        let has_exited = matches!(outcome, TaskEnd::Succeeded | TaskEnd::Failed) && task.stop.is_none();
        let was_stable = task.healthy_at_ms.is_some_and(|at_ms| at_ms + STABLE_MS <= now_ms);
        if has_exited && !was_stable {
            let agents = failures.agents.entry(task.index).or_default();
            agents.retain(|agent| *agent != task.agent);
            push_bounded(agents, task.agent.clone(), MAX_AGENTS);
        } else {
            failures.agents.remove(&task.index);
        }
    }
}
