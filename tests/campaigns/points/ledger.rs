//! Task ledger of the fail point campaign: records the launched tasks and their status updates, and verifies them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;
use tepui_proto::v1;
use tepui_proto::v1::TaskState::{TaskFailed, TaskFinished, TaskKilled, TaskRunning, TaskStarting};
use tepui_proto::v1::task_status::Reason;

use crate::harness::task;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TaskBehavior {
    Succeeds,
    Fails,
    /// Runs until it is killed.
    RunsUntilKilled,
}

struct TaskRecord {
    behavior: TaskBehavior,
    /// The task is in a task group, so it has an executor.
    in_group: bool,
    /// Deduplicated status updates, in order of first arrival.
    updates: Vec<v1::TaskStatus>,
}

pub(super) struct TaskLedger {
    starts_file: PathBuf,
    entries: BTreeMap<String, TaskRecord>,
}

impl TaskRecord {
    fn is_terminal(&self) -> bool {
        self.updates.last().is_some_and(|status| status.state().is_terminal())
    }

    /// Returns whether the task was reported as never run: its offer was invalid, its agent was disconnected when the
    /// master received the launch, or, as in Mesos, the agent died before delivering it to its executor.
    fn was_dropped(&self) -> bool {
        let [status] = &self.updates[..] else { return false };
        let reasons = [Reason::InvalidOffers, Reason::AgentDisconnected, Reason::AgentRemoved];
        let undelivered =
            self.in_group && [Reason::AgentRestarted, Reason::ExecutorTerminated].contains(&status.reason());
        status.state().is_terminal() && (reasons.contains(&status.reason()) || undelivered)
    }

    fn violation(&self, starts: usize) -> Option<String> {
        let states: Vec<_> = self.updates.iter().map(v1::TaskStatus::state).collect();
        let end = match self.behavior {
            TaskBehavior::Succeeds => TaskFinished,
            TaskBehavior::Fails => TaskFailed,
            TaskBehavior::RunsUntilKilled => TaskKilled,
        };
        if starts != 1 || states != [TaskStarting, TaskRunning, end] {
            return Some(format!("started {starts} times, got {states:?}, last {:?}", self.updates.last()));
        }
        let message = self.updates.last().map_or("", v1::TaskStatus::message);
        (self.behavior == TaskBehavior::Fails && !message.contains("status 3"))
            .then(|| format!("exited with status 3, but the update's message is '{message}'"))
    }
}

impl TaskLedger {
    pub(super) fn new(dir: &Path) -> Self {
        TaskLedger { starts_file: dir.join("marks"), entries: BTreeMap::new() }
    }

    pub(super) fn new_task(&mut self, in_group: bool, rng: &mut StdRng) -> v1::TaskInfo {
        let id = format!("t{}", self.entries.len());
        let (behavior, rest) = match rng.random_range(0..5) {
            0 => (TaskBehavior::Succeeds, "exit 0"),
            1 => (TaskBehavior::Succeeds, "sleep 0.2"),
            2 => (TaskBehavior::Fails, "exit 3"),
            3 => (TaskBehavior::Fails, "sleep 0.1; exit 3"),
            _ => (TaskBehavior::RunsUntilKilled, "exec sleep 1000"),
        };
        let command = format!("echo {id} >> {}; {rest}", self.starts_file.display());
        self.entries.insert(id.clone(), TaskRecord { behavior, in_group, updates: Vec::new() });
        task(&id, &command)
    }

    pub(super) fn record_update(&mut self, status: &v1::TaskStatus) {
        let id = status.task_id.as_ref().map_or("", v1::TaskId::value);
        let Some(entry) = self.entries.get_mut(id) else { return };

        // A repeated KILL can arrive after the master has removed the task, and is then answered like a reconciliation.
        let was_killed = entry.updates.last().is_some_and(|last| last.state() == v1::TaskState::TaskKilled);
        if was_killed && status.uuid.is_none() && status.reason() == v1::task_status::Reason::Reconciliation {
            return;
        }

        // The agent resends an update until it receives the acknowledgement.
        let known = entry.updates.iter().any(|known| known.uuid.is_some() && known.uuid == status.uuid);
        if !known {
            entry.updates.push(status.clone());
        }
    }

    pub(super) fn in_flight(&self) -> usize {
        self.entries.values().filter(|entry| !entry.is_terminal()).count()
    }

    pub(super) fn tasks_to_kill(&self) -> Vec<(v1::TaskId, Option<v1::AgentId>)> {
        let endless =
            self.entries.iter().filter(|(_, entry)| entry.behavior == TaskBehavior::RunsUntilKilled);
        let running = endless.filter_map(|(id, entry)| {
            let last = entry.updates.last().filter(|status| status.state() == TaskRunning)?;
            Some((v1::TaskId { value: Some(id.clone()) }, last.agent_id.clone()))
        });
        running.collect()
    }

    /// Returns the number of tasks that ran, the number reported as not run, and all violations.
    pub(super) fn verify(&self) -> (usize, usize, Vec<String>) {
        let text = std::fs::read_to_string(&self.starts_file).unwrap_or_default();
        let mut starts: BTreeMap<&str, usize> = BTreeMap::new();
        for id in text.lines() {
            *starts.entry(id).or_default() += 1;
        }
        let (mut ran, mut dropped, mut violations) = (0, 0, Vec::new());
        for (id, entry) in &self.entries {
            match starts.get(id.as_str()).copied().unwrap_or_default() {
                0 if entry.was_dropped() => dropped += 1,
                starts => {
                    ran += 1;
                    violations.extend(entry.violation(starts).map(|violation| {
                        format!("{id} ({:?}, in a group: {}): {violation}", entry.behavior, entry.in_group)
                    }));
                }
            }
        }
        (ran, dropped, violations)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn status(id: &str, state: v1::TaskState, uuid: u8) -> v1::TaskStatus {
        v1::TaskStatus {
            task_id: Some(v1::TaskId { value: Some(id.to_owned()) }),
            state: Some(state as i32),
            uuid: Some(vec![uuid].into()),
            message: Some("Command exited with status 3".to_owned()),
            ..v1::TaskStatus::default()
        }
    }

    #[test]
    fn a_task_must_start_once_and_report_all_updates_in_order() {
        let count_violations = |starts: usize, updates: &[(v1::TaskState, u8)]| {
            let dir = tempfile::tempdir().unwrap();
            let mut ledger = TaskLedger::new(dir.path());
            ledger.new_task(false, &mut StdRng::seed_from_u64(1));
            ledger.entries.get_mut("t0").unwrap().behavior = TaskBehavior::Fails;
            std::fs::write(&ledger.starts_file, "t0\n".repeat(starts)).unwrap();
            for (state, uuid) in updates {
                ledger.record_update(&status("t0", *state, *uuid));
            }
            ledger.verify().2.len()
        };
        let complete = [(TaskStarting, 1), (TaskRunning, 2), (TaskRunning, 2), (TaskFailed, 3)];
        assert_eq!(count_violations(1, &complete), 0);
        assert_eq!(count_violations(2, &complete), 1, "the task was started twice");
        assert_eq!(count_violations(0, &complete), 1, "the task was not started");
        assert_eq!(count_violations(1, &complete[..3]), 1, "the terminal update is missing");
        assert_eq!(count_violations(1, &[complete[1], complete[0], complete[3]]), 1, "out of order");
        assert_eq!(
            count_violations(1, &[complete[0], complete[1], (TaskFinished, 3)]),
            1,
            "wrong terminal state"
        );
    }
}
