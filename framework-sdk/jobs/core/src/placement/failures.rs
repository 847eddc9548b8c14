//! Recent failures of instances that can move. The next task of such an index prefers another agent.

use std::collections::{BTreeMap, VecDeque};

use crate::context::Deadlines;
use crate::service::{ServiceState, is_pinned};
use crate::storage::job::StoredJob;
use crate::storage::records::{TaskRecord, push_bounded};
use crate::tasks::TaskEnd;

const MAX_AGENTS: usize = 8;
/// The failure of a task that was healthy for this long says nothing about its agent.
const STABLE_MS: u64 = 60_000;
/// How long after its backoff the demand of an index excludes those agents.
const AVOID_MS: u64 = 3_000;

/// The agents on which each index has failed in a row, oldest first.
#[derive(Default)]
pub(crate) struct RecentFailures {
    version: u64,
    agents: BTreeMap<u32, VecDeque<String>>,
}

impl RecentFailures {
    pub(super) fn list(&self, version: u64, index: u32) -> Option<&VecDeque<String>> {
        if version == self.version { self.agents.get(&index) } else { None }
    }

    /// Returns the agents that the job's demand excludes for now, because a directed offer is used without a choice.
    pub(crate) fn list_avoided(
        &self,
        version: u64,
        service: &ServiceState,
        expiries: &mut Deadlines,
    ) -> Vec<&str> {
        let mut avoided = Vec::new();
        for index in &service.wanted {
            if let Some(failed) = self.list(version, *index)
                && let Some(end_ms) = service.vacancies.backoff_end_ms(*index)
                && !expiries.has_elapsed(end_ms, AVOID_MS)
            {
                avoided.extend(failed.iter().map(String::as_str));
            }
        }
        avoided
    }

    /// Records what the end of a service's task means for the placement of its successor.
    pub(crate) fn note_end(&mut self, job: &StoredJob, now_ms: u64, task: &TaskRecord, outcome: TaskEnd) {
        if is_pinned(job.spec()) || task.version != job.record.version {
            return;
        }

        if self.version != task.version {
            *self = Self { version: task.version, ..Self::default() };
        }

        let has_exited = matches!(outcome, TaskEnd::Succeeded | TaskEnd::Failed) && task.stop.is_none();
        let was_stable = task.healthy_at_ms.is_some_and(|at_ms| at_ms + STABLE_MS <= now_ms);
        if has_exited && !was_stable {
            let agents = self.agents.entry(task.index).or_default();
            agents.retain(|agent| *agent != task.agent);
            push_bounded(agents, task.agent.clone(), MAX_AGENTS);
        } else {
            self.agents.remove(&task.index);
        }
    }
}
