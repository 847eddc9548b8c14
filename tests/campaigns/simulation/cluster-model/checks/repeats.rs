//! Checks that an index of a batch job runs again only after a driver was told that its task failed or was lost.
//!
//! The limit of `retries` cannot show that: a job with retries has room for a launch that is repeated by mistake.

use std::collections::{BTreeMap, BTreeSet};

use tepui_proto::outcome::{Cause, TaskOutcome};
use tepui_proto::v1::{self, TaskState};

#[derive(Default)]
pub(crate) struct RepeatChecker {
    /// The tasks whose process has started, by index.
    started: BTreeMap<String, Vec<String>>,
    /// The tasks that may be repeated even if they have run.
    repeatable: BTreeSet<String>,
}

impl RepeatChecker {
    /// Notes a report to a driver. `removed_agents` are those whose tasks the masters have dropped at some time.
    pub(crate) fn observe(&mut self, status: &v1::TaskStatus, removed_agents: &BTreeSet<String>) {
        let state = status.state();
        let has_failed = state.is_terminal() && state != TaskState::TaskFinished;
        let is_lost = state.for_framework(false) == TaskState::TaskLost;

        // Such a report says that the task never ran, which the masters cannot know once they have removed its agent.
        let denies_start =
            state == TaskState::TaskDropped || TaskOutcome::of_status(status).cause() == Cause::NotInRegistry;
        let is_agent_removed = status.agent_id.as_ref().is_some_and(|id| removed_agents.contains(id.value()));

        if (has_failed || is_lost) && (!denies_start || is_agent_removed) {
            self.repeatable.extend(status.task_id.as_ref().map(|id| id.value().to_owned()));
        }
    }

    /// Checks the start of a process. A task on a slow agent may start after its repeat, so the order does not count.
    pub(crate) fn check_start(&mut self, index: &str, task: &str) -> Result<(), String> {
        let started = self.started.entry(index.to_owned()).or_default();
        started.push(task.to_owned());

        let unexplained: Vec<_> = started.iter().filter(|id| !self.repeatable.contains(*id)).collect();
        if unexplained.len() > 1 {
            return Err(format!("{index} ran twice without a reported failure or loss: {unexplained:?}"));
        }
        Ok(())
    }
}
