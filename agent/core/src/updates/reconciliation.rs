//! Task reconciliation with the master.
//!
//! Sends TASK_DROPPED or TASK_GONE for tasks that the master has but this agent did not report. Each update is resent
//! until it is acknowledged or the registration ends.

use tepui_proto::tepui::agent_link::event;
use tepui_proto::v1;
use v1::task_status::Reason;

use crate::TaskKey;
use crate::agent::{Agent, Turn};
use crate::timers::Timer;
use crate::updates::outbox::Outbox;
use crate::updates::status::{StatusDetails, build_status};

impl Agent {
    pub(crate) fn on_reconcile(&mut self, turn: &mut Turn<'_>, reconcile: event::Reconcile) {
        let Some(key) = TaskKey::from_ids(reconcile.framework_id.as_ref(), reconcile.task_id.as_ref()) else {
            turn.warn("ignored reconciliation without a framework id or a task id");
            return;
        };
        // A known task needs no response: its own updates are resent until they are acknowledged.
        if self.tasks.contains_key(&key) || self.reconciliations.contains_key(&key) {
            return;
        }
        if self.reconciliations.len() >= self.config.max_tasks {
            turn.warn(format!("too many tasks to reconcile, {key} must wait for the next registration"));
            return;
        }

        let is_unseen = reconcile.launch_seq.is_some_and(|seq| seq > self.highest_launch_seq);
        let details = if is_unseen && !reconcile.was_accepted() {
            StatusDetails::agent(
                v1::TaskState::TaskDropped,
                Reason::Reconciliation,
                "the launch never reached the agent",
            )
        } else {
            StatusDetails::agent(
                v1::TaskState::TaskGone,
                Reason::Reconciliation,
                "the agent no longer has the task",
            )
        };
        let mut status = build_status(&self.agent_id, &key, details, turn.now);
        status.uuid = Some(self.ids.uuid());

        let mut outbox = Outbox::default();
        outbox.push(status, 0);
        if let Some((status, delay_ms)) = outbox.start(self.durable_record, self.config.update_retry_min_ms) {
            let status = status.clone();
            self.schedule_retry(turn, Timer::ReconcileRetry(key.clone()), delay_ms);
            let state = status.state();
            self.send_update(turn, &key, status, state);
        }
        self.reconciliations.insert(key, outbox);
    }

    pub(crate) fn resend_reconciliation(&mut self, turn: &mut Turn<'_>, key: &TaskKey) {
        let Some(outbox) = self.reconciliations.get_mut(key) else { return };
        let Some((status, delay_ms)) = outbox.retry(self.config.update_retry_max_ms) else { return };
        let status = status.clone();
        self.schedule_retry(turn, Timer::ReconcileRetry(key.clone()), delay_ms);
        let state = status.state();
        self.send_update(turn, key, status, state);
    }

    pub(crate) fn acknowledge_reconciliation(&mut self, key: &TaskKey, uuid: &[u8]) {
        if self.reconciliations.get_mut(key).is_some_and(|outbox| outbox.acknowledge(uuid).is_some()) {
            self.reconciliations.remove(key);
            self.timers.cancel(&Timer::ReconcileRetry(key.clone()));
        }
    }
}
