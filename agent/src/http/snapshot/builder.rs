//! Builds the snapshot of the core's state from which read endpoints are rendered. It assigns tasks to executors and
//! decides which executors are completed: as in Mesos, not before the terminal update of their last task is
//! acknowledged.

use std::collections::BTreeMap;

use tepui_agent_core::{
    Agent, CompletedExecutor, CompletedTask, ExecutorKey, ExecutorView, TaskKey, TaskView,
};
use tepui_proto::resources::{Resources, apply_dynamic};
use tepui_proto::v1;

use super::{AgentSnapshot, ExecutorPhase, ExecutorSnapshot, FrameworkSnapshot, TaskSnapshot, TaskStage};
use crate::layout::Layout;

pub(crate) fn build(layout: &Layout, agent: &Agent) -> AgentSnapshot {
    let mut builder = SnapshotBuilder {
        layout,
        agent,
        executors: Vec::new(),
        by_container: BTreeMap::new(),
        live: BTreeMap::new(),
    };

    for completed in agent.completed_executors() {
        builder.add_completed_executor(completed);
    }
    for view in agent.executors() {
        builder.add_live_executor(&view);
    }
    for view in agent.tasks() {
        builder.add_task(&view);
    }
    for completed in agent.completed_tasks() {
        builder.add_completed_task(completed);
    }
    builder.finish()
}

struct SnapshotBuilder<'a> {
    layout: &'a Layout,
    agent: &'a Agent,
    /// Executors with their framework IDs.
    executors: Vec<(&'a str, ExecutorSnapshot)>,
    /// Indexes into `executors`.
    by_container: BTreeMap<String, usize>,
    live: BTreeMap<&'a ExecutorKey, usize>,
}

impl<'a> SnapshotBuilder<'a> {
    fn add(&mut self, framework_id: &'a str, executor: ExecutorSnapshot) -> usize {
        let index = self.executors.len();
        self.by_container.insert(executor.container_id.clone(), index);
        self.executors.push((framework_id, executor));
        index
    }

    fn add_live_executor(&mut self, view: &ExecutorView<'a>) {
        let mut executor = self.custom_executor(view.key, view.info, view.container_id);
        executor.phase = if view.terminating {
            ExecutorPhase::Terminating
        } else if view.registering {
            ExecutorPhase::Registering
        } else {
            ExecutorPhase::Running
        };
        executor.pid = view.pid.filter(|pid| *pid > 1);

        let index = self.add(&view.key.framework_id, executor);
        self.live.insert(view.key, index);
    }

    fn add_completed_executor(&mut self, completed: &'a CompletedExecutor) {
        let executor = self.custom_executor(&completed.key, &completed.info, &completed.container_id);
        self.add(&completed.key.framework_id, executor);
    }

    fn add_task(&mut self, view: &TaskView<'a>) {
        let stage = if view.queued {
            TaskStage::Queued
        } else if view.state.is_terminal() {
            TaskStage::Terminated
        } else {
            TaskStage::Launched
        };
        let task = self.render_task(view.key, view.info, view.state, view.latest);

        let Some(key) = view.executor else {
            let phase = if view.state.is_terminal() && !view.live {
                ExecutorPhase::Terminated
            } else if view.state == v1::TaskState::TaskKilling {
                ExecutorPhase::Terminating
            } else if view.pid.is_none() {
                ExecutorPhase::Registering
            } else {
                ExecutorPhase::Running
            };

            let mut executor = self.command_executor(view.key, view.info, view.container_id);
            executor.pid = view.pid.filter(|pid| *pid > 1 && phase != ExecutorPhase::Terminated);
            executor.phase = phase;
            executor.tasks.push(TaskSnapshot { stage, task });
            self.add(&view.key.framework_id, executor);
            return;
        };

        // A rejected task never had a container, but it may have been meant for a running executor.
        let known = self.by_container.get(view.container_id).or_else(|| self.live.get(key)).copied();
        let index = known.unwrap_or_else(|| self.add_implied_executor(key, view.info, view.container_id));
        self.push(index, TaskSnapshot { stage, task });
    }

    fn add_completed_task(&mut self, completed: &'a CompletedTask) {
        let state = completed.latest.as_ref().map_or(v1::TaskState::TaskLost, v1::TaskStatus::state);
        let task = self.render_task(&completed.key, &completed.info, state, completed.latest.as_ref());
        let index = match &completed.executor {
            Some(key) => {
                let known = self.by_container.get(&completed.container_id).copied();
                known.unwrap_or_else(|| {
                    self.add_implied_executor(key, &completed.info, &completed.container_id)
                })
            }
            None => {
                let executor =
                    self.command_executor(&completed.key, &completed.info, &completed.container_id);
                self.add(&completed.key.framework_id, executor)
            }
        };
        self.push(index, TaskSnapshot { stage: TaskStage::Completed, task });
    }

    fn push(&mut self, index: usize, task: TaskSnapshot) {
        if let Some((_, executor)) = self.executors.get_mut(index) {
            executor.tasks.push(task);
        }
    }

    /// Adds an executor that is only known through its tasks.
    fn add_implied_executor(
        &mut self,
        key: &'a ExecutorKey,
        info: &v1::TaskInfo,
        container_id: &str,
    ) -> usize {
        let info = info.executor.clone().unwrap_or_default();
        let executor = self.custom_executor(key, &info, container_id);
        self.add(&key.framework_id, executor)
    }

    /// Returns a custom executor without its `data`, which may be large and is private to it.
    fn custom_executor(
        &self,
        key: &ExecutorKey,
        info: &v1::ExecutorInfo,
        container_id: &str,
    ) -> ExecutorSnapshot {
        let framework_id = v1::FrameworkId { value: Some(key.framework_id.clone()) };
        let info = v1::ExecutorInfo { data: None, framework_id: Some(framework_id), ..info.clone() };
        self.executor(&key.framework_id, &key.executor_id, info, container_id)
    }

    /// Returns the command executor of a command task. It has the task's ID and no other task.
    fn command_executor(&self, key: &TaskKey, info: &v1::TaskInfo, container_id: &str) -> ExecutorSnapshot {
        let info = v1::ExecutorInfo {
            executor_id: Some(v1::ExecutorId { value: Some(key.task_id.clone()) }),
            framework_id: Some(v1::FrameworkId { value: Some(key.framework_id.clone()) }),
            name: Some(format!("Command Executor (Task: {})", key.task_id)),
            source: Some(key.task_id.clone()),
            command: info.command.clone(),
            container: info.container.clone(),
            labels: info.labels.clone(),
            ..Default::default()
        };
        self.executor(&key.framework_id, &key.task_id, info, container_id)
    }

    fn executor(
        &self,
        framework: &str,
        id: &str,
        info: v1::ExecutorInfo,
        container_id: &str,
    ) -> ExecutorSnapshot {
        ExecutorSnapshot {
            info,
            container_id: container_id.to_owned(),
            directory: self.layout.runs(self.agent.agent_id(), framework, id).join(container_id),
            pid: None,
            phase: ExecutorPhase::Terminated,
            network_infos: self.agent.network_infos(container_id),
            tasks: Vec::new(),
        }
    }

    fn render_task(
        &self,
        key: &TaskKey,
        info: &v1::TaskInfo,
        state: v1::TaskState,
        latest: Option<&v1::TaskStatus>,
    ) -> v1::Task {
        let executor = info.executor.as_ref();
        let task_command = info.command.as_ref();
        let command = task_command.or_else(|| executor.and_then(|executor| executor.command.as_ref()));

        v1::Task {
            name: Some(info.name().to_owned()),
            task_id: Some(v1::TaskId { value: Some(key.task_id.clone()) }),
            framework_id: Some(v1::FrameworkId { value: Some(key.framework_id.clone()) }),
            agent_id: Some(v1::AgentId { value: Some(self.agent.agent_id().to_owned()) }),
            executor_id: executor.and_then(|executor| executor.executor_id.clone()),
            state: Some(state.into()),
            resources: info.resources.clone(),
            statuses: Vec::from_iter(
                latest.map(|status| v1::TaskStatus { tepui_outcome: None, ..status.clone() }),
            ),
            labels: info.labels.clone(),
            discovery: info.discovery.clone(),
            container: info.container.clone(),
            user: command.and_then(|command| command.user.clone()),
            health_check: info.health_check.clone(),
            kill_policy: info.kill_policy,
            limits: info.limits.clone(),
            ..Default::default()
        }
    }

    fn finish(self) -> AgentSnapshot {
        let agent = self.agent;
        let mut current = Executors::default();
        let mut completed = Executors::default();
        for (framework_id, executor) in self.executors {
            let is_active = |task: &TaskSnapshot| task.stage != TaskStage::Completed;
            let is_current = executor.is_live() || executor.tasks.iter().any(is_active);
            let list = if is_current { &mut current } else { &mut completed };
            list.entry(framework_id).or_default().push(executor);
        }

        let mut framework = |info: &v1::FrameworkInfo| {
            let id = info.id.as_ref().and_then(|id| id.value.clone()).unwrap_or_default();
            FrameworkSnapshot {
                executors: current.remove(id.as_str()).unwrap_or_default(),
                completed_executors: completed.remove(id.as_str()).unwrap_or_default(),
                info: info.clone(),
                id,
            }
        };
        let frameworks = agent.frameworks().map(&mut framework).collect();
        let completed_frameworks = agent.completed_frameworks().map(&mut framework).collect();

        let mut info = agent.config().agent_info.clone();
        let id = Some(agent.agent_id()).filter(|id| !id.is_empty());
        info.id = id.map(|id| v1::AgentId { value: Some(id.to_owned()) });
        AgentSnapshot {
            agent_id: agent.agent_id().to_owned(),
            registered: agent.is_registered(),
            resources: total_resources(&info.resources, agent.dynamic_resources()),
            info,
            drain: agent.drain().copied(),
            frameworks,
            completed_frameworks,
        }
    }
}

type Executors<'a> = BTreeMap<&'a str, Vec<ExecutorSnapshot>>;

/// Returns the agent's total resources with reservations and volumes applied. Those on resources that the agent no
/// longer has are left out.
fn total_resources(configured: &[v1::Resource], applied: &[v1::Resource]) -> Vec<v1::Resource> {
    match Resources::from_proto(configured) {
        Ok(counted) if !applied.is_empty() => apply_dynamic(&counted, applied).0.to_proto(),
        // Keep the configured form if nothing changed it.
        Ok(_) | Err(_) => configured.to_vec(),
    }
}
