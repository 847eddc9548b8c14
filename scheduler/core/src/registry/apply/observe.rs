//! Applies `Observe`: a batch of task status updates, acknowledgements and other reports from agents.
//!
//! ```text
//! STAGING ─► STARTING ─► RUNNING ─► KILLING ─► terminal (final) ─► acknowledged: history
//!    └────────────┴──────────┴─────────┴────► UNREACHABLE or LOST (set by the master), undone if the agent returns
//! ```

use std::sync::Arc;

use tepui_proto::v1::{self, TaskState, task_status::Source};

use super::{ApplyContext, MAX_STATUSES};
use crate::ids::{self, AgentId, TaskId, TaskKey};
use crate::registry::operation::{
    Observation, Observe, ObservedAccept, ObservedAcknowledgement, ObservedStatus,
};
use crate::registry::outcome::Outcome;
use crate::registry::records::TaskRecord;

impl ApplyContext<'_> {
    pub(super) fn observe(&mut self, observe: &Observe) -> Outcome {
        for event in &observe.events {
            match &event.observation {
                Some(Observation::Status(status)) => self.observe_status(status),
                Some(Observation::Acknowledged(acknowledged)) => self.observe_acknowledgement(acknowledged),
                Some(Observation::Accepted(accepted)) => self.observe_accept(accepted),
                Some(Observation::Resources(report)) => self.observe_resources(report),
                Some(Observation::OperationAcknowledged(report)) => {
                    self.observe_operation_acknowledgement(report);
                }
                Some(Observation::ExecutorExited(exited)) => self.observe_executor_exit(exited),
                None => {}
            }
        }
        Outcome::Done
    }

    fn observe_status(&mut self, observed: &ObservedStatus) {
        let Some(status) = &observed.status else { return };
        let task: TaskId = ids::from_wire(status.task_id.as_ref());
        let key = TaskKey::new(observed.framework_id.as_str(), task);
        let Some(old) = self.tables.tasks.get(&key).cloned() else { return };
        let latest = observed.latest_state.and_then(|state| TaskState::try_from(state).ok());
        let latest = latest.unwrap_or_else(|| status.state());

        let from_agent = status.source() != Source::Master;
        if from_agent {
            self.confirm_executor(&old, status);
        }

        if self.tables.is_orphan(&key) {
            if latest.is_terminal() || status.state().is_terminal() {
                self.put_task(&key, None);
            }
            return;
        }

        let ended = old.state().is_terminal() && old.unreachable_wall_ms.is_none();
        // A terminal state is final, although earlier updates may still be in flight to the framework.
        let state = if ended { old.state() } else { latest };
        // A status from the agent shows that the launch was delivered.
        let new = Arc::new(old.with_status(status, state, from_agent));

        let unacknowledged = status.uuid.as_ref().is_some_and(|uuid| !uuid.is_empty());
        if status.state().is_terminal() && !unacknowledged {
            self.finish_row(&key, new);
        } else {
            self.put_row(&key, Some(new));
        }
    }

    fn observe_acknowledgement(&mut self, observed: &ObservedAcknowledgement) {
        let key = TaskKey::new(observed.framework_id.as_str(), observed.task_id.as_str());
        let Some(row) = self.tables.tasks.get(&key).cloned() else { return };
        if row.forwarded_state.is_some_and(TaskState::is_terminal) && row.has_status_uuid(&observed.uuid) {
            self.finish_row(&key, row);
        }
    }

    fn observe_accept(&mut self, observed: &ObservedAccept) {
        let id = AgentId::from(observed.agent_id.as_str());
        let Some(agent) = self.tables.agents.get_mut(&id) else { return };
        if observed.launch_seq <= agent.accepted_launch_seq {
            return;
        }
        Arc::make_mut(agent).accepted_launch_seq = observed.launch_seq;

        let first = (id.clone(), 0, TaskKey::new("", ""));
        let waiting = self.tables.undelivered.range(first..);
        let delivered: Vec<TaskKey> = waiting
            .take_while(|(agent, number, _)| *agent == id && *number <= observed.launch_seq)
            .map(|(_, _, key)| key.clone())
            .collect();
        for key in delivered {
            let Some(row) = self.tables.tasks.get(&key).map(|row| row.delivered()) else { continue };
            // Not externally visible, so no change is reported.
            self.tables.put_row(&key, Some(Arc::new(row)));
        }
    }
}

/// Records that `status` was forwarded and that the task is in `state`. `TaskRow::with_status` is an equivalent fast
/// path.
pub(super) fn write_status(record: &mut TaskRecord, status: &v1::TaskStatus, state: TaskState) {
    let status = v1::TaskStatus { data: None, ..status.clone() };
    if let Some(task) = &mut record.task {
        task.set_state(state);
        task.status_update_state = status.state;
        task.status_update_uuid = status.uuid.clone().filter(|uuid| !uuid.is_empty());

        match task.statuses.last_mut() {
            Some(last) if last.state == status.state => *last = status.clone(),
            _ => task.statuses.push(status.clone()),
        }
        if task.statuses.len() > MAX_STATUSES {
            task.statuses.remove(0);
        }
    }

    record.last_status = Some(status);
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use proptest::prelude::*;
    use prost::Message;
    use tepui_testkit::scale;

    use super::*;
    use crate::registry::records::KillMarker;
    use crate::registry::task_row::TaskRow;
    use crate::status::task_view;
    use crate::testing::{executor_task, uuid};

    const STATES: [Option<i32>; 5] = [
        Some(TaskState::TaskStarting as i32),
        Some(TaskState::TaskRunning as i32),
        Some(TaskState::TaskFinished as i32),
        Some(99),
        None,
    ];

    fn launched() -> TaskRecord {
        let info = executor_task("t", "cpus:1;mem:32", "e", "cpus:1");
        let mut task = task_view(&info, &v1::FrameworkId { value: Some("f".into()) });
        task.user = Some("somebody".into());
        let executor = info.executor.clone().map(Box::new);
        TaskRecord {
            task: Some(task),
            info: Some(Box::new(info)),
            launch_seq: 300,
            executor,
            ..Default::default()
        }
    }

    fn status() -> impl Strategy<Value = v1::TaskStatus> {
        let uuids = prop::option::of(prop_oneof![
            Just(Bytes::new()),
            Just(Bytes::from_static(b"odd")),
            Just(uuid(7))
        ]);
        let parts = (0..STATES.len(), uuids, prop::option::of("[a-z]{0,200}"), any::<bool>());
        parts.prop_map(|(state, uuid, message, data)| v1::TaskStatus {
            state: STATES[state],
            uuid,
            message,
            data: data.then(|| "data".into()),
            timestamp: Some(1.5),
            ..Default::default()
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(scale(32, 256)))]

        #[test]
        fn updating_a_row_matches_updating_its_record(
            updates in prop::collection::vec((status(), any::<bool>(), 0..8), 1..40),
            group_seq in prop_oneof![Just(0_u64), Just(300)],
        ) {
            let mut row = TaskRow::from(TaskRecord { group_seq, ..launched() });
            for (status, delivered, between) in updates {
                let mut record = row.decode();
                match between {
                    // The task became unreachable, which `last_status` shows but the status list does not.
                    0 => {
                        record.unreachable_wall_ms = Some(5);
                        if let Some(last) = &mut record.last_status {
                            last.unreachable_time = Some(v1::TimeInfo { nanoseconds: Some(5) });
                        }
                    }
                    1 => record.kill = Some(KillMarker::default()),
                    // The record came from a snapshot of a build that kept more statuses.
                    2 => {
                        let task = record.task.get_or_insert_default();
                        task.statuses.resize(MAX_STATUSES + 4, v1::TaskStatus::default());
                    }
                    _ => {}
                }
                let before = TaskRow::from(record.clone());
                prop_assert_eq!(&TaskRow::from_encoded(&record.encode_to_vec()).unwrap(), &before);
                prop_assert_eq!(before.delivered(), TaskRow::from(TaskRecord { info: None, ..record.clone() }));
                let ended = TaskRecord { info: None, executor: None, ..record.clone() };
                prop_assert_eq!(before.for_history(), TaskRow::from(ended));

                let state = status.state();
                row = before.with_status(&status, state, delivered);
                record.unreachable_wall_ms = None;
                if delivered {
                    record.info = None;
                }
                write_status(&mut record, &status, state);
                prop_assert_eq!(row.packed().into_owned(), record.encode_to_vec());
                prop_assert_eq!(&row, &TaskRow::from(record));
            }
        }
    }
}
