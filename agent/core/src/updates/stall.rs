//! Notices of a stalled journal: they withdraw the health of tasks whose end cannot be reported.
//!
//! A notice repeats the durable state, so a crash cannot undo it. It has no UUID, and is repeated instead of
//! acknowledged. Tasks that still work get none, because there may be no other host for them.
//!
//! A task that has lost its readiness gets notices with the current result of its check, so it can also regain it.

use tepui_proto::drain::guards_availability;
use tepui_proto::v1::TaskState;
use tepui_proto::v1::task_status::Reason;

use super::status::{StatusDetails, build_task_status};
use crate::agent::{Agent, Turn};
use crate::tasks::task::{Phase, Task};

/// Minimum time before the first notice, and between two.
const NOTICE_INTERVAL_MS: u64 = 5_000;
const READINESS_MESSAGE: &str =
    "the task's readiness has changed, and its agent cannot write that to its disk";
const END_MESSAGE: &str =
    "the task has ended or is being killed, and its agent cannot write that to its disk";

/// A record that a ping has found pending.
#[derive(Clone, Copy)]
pub(crate) struct JournalStall {
    record: u64,
    notify_at_ms: u64,
}

impl Agent {
    /// Sends the notices that are due. It runs at each ping, so a journal that works costs no timer.
    pub(crate) fn check_journal_stall(&mut self, turn: &mut Turn<'_>) {
        let record = self.durable_record + 1;
        if let Some(stall) = self.journal_stall.filter(|stall| stall.record == record) {
            if turn.now.mono_ms < stall.notify_at_ms {
                return;
            }
            for task in self.tasks.values() {
                self.notify_if_outdated(turn, task);
            }
        }

        let notify_at_ms = turn.now.mono_ms.saturating_add(NOTICE_INTERVAL_MS);
        self.journal_stall = (record <= self.last_record).then_some(JournalStall { record, notify_at_ms });
    }

    fn notify_if_outdated(&self, turn: &mut Turn<'_>, task: &Task) {
        let Some(reported) = task.outbox.latest_sendable(self.durable_record) else { return };
        // A notice must not overtake an update that is being delivered.
        let is_delivering = task.outbox.sendable_head(self.durable_record).is_some();
        if reported.state() != TaskState::TaskRunning || task.abandoned || is_delivering {
            return;
        }

        let is_guarded = self.frameworks.get(&task.key.framework_id).is_some_and(guards_availability);
        let is_ending = task.phase == Phase::Done || task.kill.is_some();
        let has_lost_readiness = task.executor.is_none()
            && task.checks.is_ready_in(reported)
            && task.outbox.statuses().any(|pending| !task.checks.is_ready_in(pending));

        if is_ending && reported.healthy.unwrap_or(is_guarded) {
            self.send_notice(turn, task, END_MESSAGE, Some(false));
        } else if !is_ending && has_lost_readiness {
            self.send_notice(turn, task, READINESS_MESSAGE, reported.healthy);
        }
    }

    fn send_notice(&self, turn: &mut Turn<'_>, task: &Task, message: &str, healthy: Option<bool>) {
        let details = StatusDetails::agent(TaskState::TaskRunning, Reason::Reconciliation, message);
        let mut status =
            build_task_status(&self.agent_id, &self.config, &self.networks, task, details, turn.now);
        status.healthy = healthy;
        self.send_update(turn, &task.key, status, TaskState::TaskRunning);
    }
}
