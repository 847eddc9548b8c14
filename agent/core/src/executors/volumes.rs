//! Persistent volumes for tasks of custom executors.
//!
//! A task's volumes are exposed in the executor's sandbox before the task is delivered, like the container update of a
//! Mesos agent. The task fails if a volume cannot be exposed.

use tepui_proto::v1;
use v1::task_status::Reason;

use crate::agent::{Agent, Turn};
use crate::resources::is_volume;
use crate::tasks::task::{Phase, VolumeState};
use crate::updates::status::StatusDetails;
use crate::{Effect, ExecutorKey, ExposeVolumes, TaskKey};

impl Agent {
    /// Returns whether the tasks of one launch can be delivered. If not, requests their volumes.
    pub(super) fn ensure_volumes_exposed(
        &mut self,
        turn: &mut Turn<'_>,
        key: &ExecutorKey,
        tasks: &[TaskKey],
    ) -> bool {
        let launch_tasks = || tasks.iter().filter_map(|task| self.tasks.get(task));
        let requested: Vec<v1::Resource> = launch_tasks()
            .filter(|task| task.volumes != VolumeState::Exposed)
            .flat_map(|task| task.info.resources.iter().filter(|resource| is_volume(resource)).cloned())
            .collect();
        if requested.is_empty() {
            return true;
        }
        if launch_tasks().any(|task| task.volumes == VolumeState::Requested) {
            return false;
        }

        let Some(executor) = self.executors.get(key) else { return false };
        let others = self
            .tasks_of_executor(key)
            .filter(|task| task.phase != Phase::Done && !tasks.contains(&task.key))
            .flat_map(|task| &task.info.resources);
        let request = ExposeVolumes {
            executor: key.clone(),
            container_id: executor.container_id.clone(),
            agent_id: self.agent_id.clone(),
            tasks: tasks.to_vec(),
            requested,
            in_use: executor
                .info
                .resources
                .iter()
                .chain(others)
                .filter(|resource| is_volume(resource))
                .cloned()
                .collect(),
        };

        for task in tasks {
            if let Some(task) = self.tasks.get_mut(task) {
                task.volumes = VolumeState::Requested;
            }
        }
        turn.push(Effect::ExposeVolumes(Box::new(request)));
        false
    }

    /// Handles the result of `ExposeVolumes`: delivers the tasks on success and fails them otherwise.
    pub(crate) fn on_volumes_exposed(
        &mut self,
        turn: &mut Turn<'_>,
        key: &ExecutorKey,
        container_id: &str,
        tasks: &[TaskKey],
        failure: Option<String>,
    ) {
        for task in tasks {
            // The task may have been killed in the meantime, and a new task may have reused its ID.
            let pending = self.tasks.get_mut(task).filter(|task| {
                (task.executor.as_ref(), task.container_id.as_str()) == (Some(key), container_id)
                    && (task.phase, task.volumes) == (Phase::Queued, VolumeState::Requested)
            });
            match (pending, &failure) {
                (None, _) => {}
                (Some(pending), None) => pending.volumes = VolumeState::Exposed,
                (Some(_), Some(message)) => {
                    let reason = Reason::ContainerUpdateFailed;
                    self.report(
                        turn,
                        task,
                        StatusDetails::agent(v1::TaskState::TaskFailed, reason, message.clone()),
                    );
                }
            }
        }

        self.deliver(turn, key);
        if failure.is_some() {
            self.shut_down_if_unused(turn, key);
        }
    }
}
