//! Task ledger of the fail point campaign: records the launched tasks and their status updates, and verifies them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use rand::Rng;
use rand::rngs::StdRng;
use tepui_proto::v1;
use tepui_proto::v1::TaskState::{TaskFailed, TaskFinished, TaskKilled, TaskRunning, TaskStarting};
use tepui_proto::v1::task_status::Reason;

use crate::harness::task;

/// Behavior of a task's command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Ends,
    Fails,
    /// Runs until it is killed.
    Stays,
}

struct Entry {
    kind: Kind,
    /// The task is in a task group, so it has an executor.
    in_group: bool,
    /// Deduplicated status updates, in order of first arrival.
    heard: Vec<v1::TaskStatus>,
}

pub(super) struct Book {
    marks: PathBuf,
    entries: BTreeMap<String, Entry>,
}

impl Entry {
    fn has_ended(&self) -> bool {
        self.heard.last().is_some_and(|status| status.state().is_terminal())
    }

    /// Returns whether the task was reported as never run: its offer was invalid, its agent was disconnected when the
    /// master received the launch, or, as in Mesos, the agent died before delivering it to its executor.
    fn was_dropped(&self) -> bool {
        let [status] = &self.heard[..] else { return false };
        let reasons = [Reason::InvalidOffers, Reason::AgentDisconnected, Reason::AgentRemoved];
        let never_got =
            self.in_group && [Reason::AgentRestarted, Reason::ExecutorTerminated].contains(&status.reason());
        status.state().is_terminal() && (reasons.contains(&status.reason()) || never_got)
    }

    fn loss(&self, starts: usize) -> Option<String> {
        let states: Vec<_> = self.heard.iter().map(v1::TaskStatus::state).collect();
        let end = match self.kind {
            Kind::Ends => TaskFinished,
            Kind::Fails => TaskFailed,
            Kind::Stays => TaskKilled,
        };
        if starts != 1 || states != [TaskStarting, TaskRunning, end] {
            return Some(format!("started {starts} times, got {states:?}, last {:?}", self.heard.last()));
        }
        let message = self.heard.last().map_or("", v1::TaskStatus::message);
        (self.kind == Kind::Fails && !message.contains("status 3"))
            .then(|| format!("exited with status 3, but the update's message is '{message}'"))
    }
}

impl Book {
    pub(super) fn new(folder: &Path) -> Self {
        Book { marks: folder.join("marks"), entries: BTreeMap::new() }
    }

    /// Generates and records a random task.
    pub(super) fn write(&mut self, in_group: bool, random: &mut StdRng) -> v1::TaskInfo {
        let id = format!("t{}", self.entries.len());
        let (kind, rest) = match random.random_range(0..5) {
            0 => (Kind::Ends, "exit 0"),
            1 => (Kind::Ends, "sleep 0.2"),
            2 => (Kind::Fails, "exit 3"),
            3 => (Kind::Fails, "sleep 0.1; exit 3"),
            _ => (Kind::Stays, "exec sleep 1000"),
        };
        let command = format!("echo {id} >> {}; {rest}", self.marks.display());
        self.entries.insert(id.clone(), Entry { kind, in_group, heard: Vec::new() });
        task(&id, &command)
    }

    pub(super) fn hear(&mut self, status: &v1::TaskStatus) {
        let id = status.task_id.as_ref().map_or("", v1::TaskId::value);
        let Some(entry) = self.entries.get_mut(id) else { return };
        // The agent resends an update until it receives the acknowledgement.
        let known = entry.heard.iter().any(|known| known.uuid.is_some() && known.uuid == status.uuid);
        if !known {
            entry.heard.push(status.clone());
        }
    }

    pub(super) fn under_way(&self) -> usize {
        self.entries.values().filter(|entry| !entry.has_ended()).count()
    }

    /// Returns the running tasks that must be killed to terminate, with their agents.
    pub(super) fn to_be_killed(&self) -> Vec<(v1::TaskId, Option<v1::AgentId>)> {
        let stay = self.entries.iter().filter(|(_, entry)| entry.kind == Kind::Stays);
        let running = stay.filter_map(|(id, entry)| {
            let last = entry.heard.last().filter(|status| status.state() == TaskRunning)?;
            Some((v1::TaskId { value: Some(id.clone()) }, last.agent_id.clone()))
        });
        running.collect()
    }

    /// Returns the number of tasks that ran, the number reported as not run, and all violations.
    pub(super) fn judge(&self) -> (usize, usize, Vec<String>) {
        let text = std::fs::read_to_string(&self.marks).unwrap_or_default();
        let mut starts: BTreeMap<&str, usize> = BTreeMap::new();
        for id in text.lines() {
            *starts.entry(id).or_default() += 1;
        }
        let (mut ran, mut dropped, mut losses) = (0, 0, Vec::new());
        for (id, entry) in &self.entries {
            match starts.get(id.as_str()).copied().unwrap_or_default() {
                0 if entry.was_dropped() => dropped += 1,
                starts => {
                    ran += 1;
                    losses.extend(entry.loss(starts).map(|loss| {
                        format!("{id} ({:?}, in a group: {}): {loss}", entry.kind, entry.in_group)
                    }));
                }
            }
        }
        (ran, dropped, losses)
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn said(id: &str, state: v1::TaskState, uuid: u8) -> v1::TaskStatus {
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
        let judge = |starts: usize, told: &[(v1::TaskState, u8)]| {
            let folder = tempfile::tempdir().unwrap();
            let mut book = Book::new(folder.path());
            book.write(false, &mut StdRng::seed_from_u64(1));
            book.entries.get_mut("t0").unwrap().kind = Kind::Fails;
            std::fs::write(&book.marks, "t0\n".repeat(starts)).unwrap();
            for (state, uuid) in told {
                book.hear(&said("t0", *state, *uuid));
            }
            book.judge().2.len()
        };
        let whole = [(TaskStarting, 1), (TaskRunning, 2), (TaskRunning, 2), (TaskFailed, 3)];
        assert_eq!(judge(1, &whole), 0);
        assert_eq!(judge(2, &whole), 1, "the task was started twice");
        assert_eq!(judge(0, &whole), 1, "the task was not started");
        assert_eq!(judge(1, &whole[..3]), 1, "the terminal update is missing");
        assert_eq!(judge(1, &[whole[1], whole[0], whole[3]]), 1, "out of order");
        assert_eq!(judge(1, &[whole[0], whole[1], (TaskFinished, 3)]), 1, "wrong terminal state");
    }
}
