//! Persistent volumes for tasks of custom executors.
//!
//! A task's volumes are exposed in the executor's sandbox before the task is delivered, like the container update of a
//! Mesos agent. The task fails if a volume cannot be exposed.

use tepui_proto::v1;
use v1::task_status::Reason;

use crate::agent::{Agent, Turn};
use crate::resources::is_volume;
use crate::status::News;
use crate::task::{Phase, Shown};
use crate::{Effect, ExecutorKey, ShowVolumes, TaskKey};

impl Agent {
    /// Returns whether the tasks of one launch can be delivered. If not, requests their volumes.
    pub(super) fn volumes_are_shown(
        &mut self,
        turn: &mut Turn<'_>,
        key: &ExecutorKey,
        tasks: &[TaskKey],
    ) -> bool {
        let own = || tasks.iter().filter_map(|task| self.tasks.get(task));
        let wanted: Vec<v1::Resource> = own()
            .filter(|task| task.volumes != Shown::Yes)
            .flat_map(|task| task.info.resources.iter().filter(|one| is_volume(one)).cloned())
            .collect();
        if wanted.is_empty() {
            return true;
        }
        if own().any(|task| task.volumes == Shown::Asked) {
            return false;
        }
        let Some(executor) = self.executors.get(key) else { return false };
        let others = self
            .tasks_of_executor(key)
            .filter(|task| task.phase != Phase::Done && !tasks.contains(&task.key))
            .flat_map(|task| &task.info.resources);
        let show = ShowVolumes {
            executor: key.clone(),
            container_id: executor.container_id.clone(),
            agent_id: self.agent_id.clone(),
            tasks: tasks.to_vec(),
            wanted,
            held: executor
                .info
                .resources
                .iter()
                .chain(others)
                .filter(|one| is_volume(one))
                .cloned()
                .collect(),
        };
        for task in tasks {
            if let Some(task) = self.tasks.get_mut(task) {
                task.volumes = Shown::Asked;
            }
        }
        turn.push(Effect::ShowVolumes(Box::new(show)));
        false
    }

    /// Handles the result of `ShowVolumes`: delivers the tasks on success and fails them otherwise.
    pub(crate) fn on_volumes_shown(
        &mut self,
        turn: &mut Turn<'_>,
        key: &ExecutorKey,
        container_id: &str,
        tasks: &[TaskKey],
        failure: Option<String>,
    ) {
        for task in tasks {
            // The task may have been killed in the meantime, and a new task may have reused its ID.
            let asked = self.tasks.get_mut(task).filter(|task| {
                (task.executor.as_ref(), task.container_id.as_str()) == (Some(key), container_id)
                    && (task.phase, task.volumes) == (Phase::Queued, Shown::Asked)
            });
            match (asked, &failure) {
                (None, _) => {}
                (Some(asked), None) => asked.volumes = Shown::Yes,
                (Some(_), Some(message)) => {
                    let reason = Reason::ContainerUpdateFailed;
                    self.report(turn, task, News::agent(v1::TaskState::TaskFailed, reason, message.clone()));
                }
            }
        }
        self.deliver(turn, key);
        if failure.is_some() {
            self.end_if_nothing_to_do(turn, key);
        }
    }
}
