//! Builds the task and executor lists of a registration.
//!
//! Every task and executor is listed, with the fields that a master stores. Large fields are stripped so that the
//! registration stays within the master's size limit regardless of the size of tasks and updates, because an agent that
//! cannot register is lost.

use prost::Message;
use tepui_proto::payload;
use tepui_proto::tepui::agent_link::{AgentExecutor, AgentTask};
use tepui_proto::v1;

use crate::executors::Executor;
use crate::tasks::task::Task;

/// Beyond this total size, tasks are reported with their essential fields only. Masters accept up to 80 MiB.
const MAX_DETAILS_BYTES: usize = 32 << 20;

/// Returns the registration entries of all tasks whose launch is durable.
pub(crate) fn task_entries<'a>(tasks: impl Iterator<Item = &'a Task>, durable: u64) -> Vec<AgentTask> {
    let mut budget = MAX_DETAILS_BYTES;
    tasks
        .filter(|task| task.record <= durable)
        .map(|task| {
            let mut info = task.info.clone();
            payload::strip(&mut info);
            let entry = AgentTask {
                framework_id: Some(task.key.wire_framework_id()),
                task: Some(info),
                launch_seq: Some(task.launch_seq),
                state: Some(task.outbox.durable_state(durable).into()),
                unacknowledged: task.outbox.sendable_head(durable).map(without_data),
                latest_status: task.outbox.latest_sendable(durable).map(without_data),
            };

            match budget.checked_sub(entry.encoded_len()) {
                Some(left) => {
                    budget = left;
                    entry
                }
                None => strip_details(entry),
            }
        })
        .collect()
}

fn without_data(status: &v1::TaskStatus) -> v1::TaskStatus {
    v1::TaskStatus { data: None, ..status.clone() }
}

fn strip_details(entry: AgentTask) -> AgentTask {
    let short = |status: v1::TaskStatus| v1::TaskStatus {
        task_id: status.task_id,
        state: status.state,
        source: status.source,
        reason: status.reason,
        agent_id: status.agent_id,
        executor_id: status.executor_id,
        timestamp: status.timestamp,
        uuid: status.uuid,
        ..Default::default()
    };
    let executor = |executor: v1::ExecutorInfo| v1::ExecutorInfo {
        r#type: executor.r#type,
        executor_id: executor.executor_id,
        framework_id: executor.framework_id,
        resources: executor.resources,
        ..Default::default()
    };
    let task = |task: v1::TaskInfo| v1::TaskInfo {
        name: task.name,
        task_id: task.task_id,
        agent_id: task.agent_id,
        resources: task.resources,
        executor: task.executor.map(executor),
        command: task.command,
        kill_policy: task.kill_policy,
        ..Default::default()
    };

    AgentTask {
        task: entry.task.map(task),
        unacknowledged: entry.unacknowledged.map(short),
        latest_status: entry.latest_status.map(short),
        ..entry
    }
}

/// Returns an executor's registration entry. Omits its `data`, which may be large.
pub(crate) fn executor_entry(executor: &Executor) -> AgentExecutor {
    let info = v1::ExecutorInfo { data: None, ..executor.info.clone() };
    AgentExecutor {
        framework_id: Some(executor.key.wire_framework_id()),
        executor: Some(info),
        container_id: Some(v1::ContainerId { value: Some(executor.container_id.clone()), parent: None }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TaskKey;
    use crate::tasks::task::Phase;

    #[test]
    fn a_registration_stays_within_the_size_limit() {
        let new_task = |number: usize| {
            let label = v1::Label { key: Some("l".repeat(1 << 20)), value: None };
            let info = v1::TaskInfo {
                name: Some("n".to_owned()),
                task_id: Some(v1::TaskId { value: Some(format!("t{number}")) }),
                data: Some(vec![1; 4 << 20].into()),
                labels: Some(v1::Labels { labels: vec![label] }),
                ..Default::default()
            };
            let mut task = Task::new(TaskKey::new("f", format!("t{number}")), info, "c".to_owned());
            let status = v1::TaskStatus { data: Some(vec![1; 4 << 20].into()), ..Default::default() };
            task.outbox.push(status, 0);
            task.phase = Phase::Running;
            task
        };
        let all: Vec<Task> = (0..60).map(new_task).collect();
        let entries = task_entries(all.iter(), 0);
        assert_eq!(entries.len(), 60);
        assert!(entries.iter().map(Message::encoded_len).sum::<usize>() < MAX_DETAILS_BYTES + (1 << 20));
        let (first, last) = (entries[0].task.as_ref().unwrap(), entries[59].task.as_ref().unwrap());
        assert!(first.labels.is_some() && first.data.is_none());
        assert!(last.labels.is_none() && last.task_id.as_ref().unwrap().value() == "t59");
    }
}
