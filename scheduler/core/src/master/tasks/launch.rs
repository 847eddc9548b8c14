//! Outcomes of proposed launches: sends committed tasks to their agent, and reports tasks that were rejected or killed
//! before the commit.

use std::collections::BTreeSet;

use tepui_proto::tepui::agent_link::{Event, event};
use tepui_proto::v1::{TaskGroupInfo, TaskInfo, TaskState, task_status::Reason};

use crate::ids::{AgentId, FrameworkId, TaskKey};
use crate::master::core::Master;
use crate::master::proposals::{PendingLaunch, PendingTask};
use crate::registry::{Outcome, RejectReason, TaskRecord};

impl Master {
    pub(crate) fn on_launch_applied(&mut self, mut launch: PendingLaunch, outcome: &Outcome) {
        self.usage.mark_dirty(&launch.agent);
        // The agent must receive reservations and volumes before the launches that use them.
        self.on_operations_applied(&mut launch, outcome);
        if let Some(tag) = launch.tag.clone() {
            self.with_supervisor(|supervisor, cx| supervisor.on_outcome(cx, tag, outcome));
        }

        let results = match outcome {
            Outcome::Launched(results) | Outcome::Operated { launches: results, .. } => results.clone(),
            Outcome::Rejected(rejection) => vec![Err(*rejection); launch.tasks.len()],
            _ => Vec::new(),
        };
        let is_driver = launch.tag.is_some();
        let mut tasks = launch.tasks;

        // Killing one task kills its whole task group.
        let killed: BTreeSet<u32> =
            tasks.iter().filter(|task| task.killed && task.group != 0).map(|task| task.group).collect();
        for task in tasks.iter_mut().filter(|task| killed.contains(&task.group)) {
            task.killed = true;
        }

        for (task, result) in tasks.into_iter().zip(results) {
            match result {
                Ok(launch_seq) => self.on_task_launched(&launch.agent, task, launch_seq),
                // The supervisor already has the outcome, and no framework waits for a driver's task.
                Err(_) if is_driver => {}
                Err(rejection) => self.on_task_rejected(&launch.agent, &task, rejection),
            }
        }
    }

    fn on_task_launched(&mut self, agent: &AgentId, task: PendingTask, launch_seq: u64) {
        let PendingTask { key, info, killed, group: _ } = task;
        let Some(record) = self.registry.tasks.get(&key).cloned() else {
            self.large_tasks.remove(&key);
            return;
        };
        if record.launch_seq != launch_seq {
            return;
        }

        if self.registry.is_orphan(&key) {
            // The framework was removed in the meantime. The agent never got the task and reports that, which releases
            // its resources.
            let reconcile = event::Reconcile {
                framework_id: Some(key.framework.to_proto()),
                task_id: Some(key.task.to_proto()),
                launch_seq: Some(launch_seq),
                was_accepted: None,
            };
            self.send_to_agent(
                agent,
                Event {
                    r#type: Some(event::Type::Reconcile as i32),
                    reconcile: Some(reconcile),
                    ..Default::default()
                },
            );
        } else if killed {
            self.report_killed_before_launch(&key, agent.clone());
        } else if record.unreachable_wall_ms.is_none() && !record.state().is_terminal() {
            match record.group_seq {
                0 => self.send_task(agent, &key, info, launch_seq),
                _ => self.send_launch(agent, &key, info, launch_seq),
            }
        }
    }

    /// Sends a launch to the agent. A disconnected agent receives it when it re-registers. The first member of a task
    /// group triggers the launch of the whole group.
    pub(crate) fn send_launch(&mut self, agent: &AgentId, key: &TaskKey, info: TaskInfo, launch_seq: u64) {
        let group_seq = self.registry.tasks.get(key).map_or(0, |record| record.group_seq);
        if group_seq != 0 {
            if group_seq == launch_seq {
                self.send_task_group(agent, &key.framework, group_seq);
            }
            return;
        }
        self.send_task(agent, key, info, launch_seq);
    }

    fn send_task(&mut self, agent: &AgentId, key: &TaskKey, info: TaskInfo, launch_seq: u64) {
        let framework = self.registry.frameworks.get(&key.framework).and_then(|record| record.info.clone());
        let task = Some(info);
        let launch_seq = Some(launch_seq);
        let run = event::RunTask { framework, task, launch_seq, task_group: None };

        self.send_to_agent(
            agent,
            Event {
                r#type: Some(event::Type::RunTask as i32),
                run_task: Some(Box::new(run)),
                ..Default::default()
            },
        );
    }

    /// Sends the launch of a whole task group, provided that the agent has accepted none of its tasks.
    fn send_task_group(&mut self, agent: &AgentId, framework_id: &FrameworkId, group_seq: u64) {
        let members =
            self.registry.tasks_between(framework_id, agent).filter(|task| task.group_seq == group_seq);
        let mut members: Vec<_> = members.map(|row| row.decode()).collect();
        members.sort_by_key(|record| record.launch_seq);

        let info = |record: &TaskRecord| {
            record.info.as_deref().cloned().or_else(|| self.large_tasks.get(&record.key()).cloned())
        };
        let Some(tasks) = members.iter().map(info).collect::<Option<Vec<TaskInfo>>>() else {
            return;
        };

        let framework = self.registry.frameworks.get(framework_id).and_then(|record| record.info.clone());
        let run = event::RunTask {
            framework,
            task: None,
            launch_seq: Some(group_seq),
            task_group: Some(TaskGroupInfo { tasks }),
        };
        self.send_to_agent(
            agent,
            Event {
                r#type: Some(event::Type::RunTask as i32),
                run_task: Some(Box::new(run)),
                ..Default::default()
            },
        );
    }

    /// Reports a task that the registry rejected as dropped or invalid.
    fn on_task_rejected(&mut self, agent: &AgentId, task: &PendingTask, rejection: RejectReason) {
        self.large_tasks.remove(&task.key);
        let (state, reason) = match rejection {
            RejectReason::AgentNotConnected => (TaskState::TaskDropped, Reason::AgentDisconnected),
            RejectReason::UnknownAgent | RejectReason::AgentRemoved => {
                (TaskState::TaskDropped, Reason::AgentRemoved)
            }
            RejectReason::AgentDraining => (TaskState::TaskDropped, Reason::AgentDraining),
            RejectReason::TaskExists | RejectReason::Malformed => (TaskState::TaskError, Reason::TaskInvalid),
            _ => (TaskState::TaskDropped, Reason::InvalidOffers),
        };

        self.send_task_dropped(agent, task, state, reason, &rejection.to_string());
    }

    pub(crate) fn on_launch_failed(&mut self, mut launch: PendingLaunch, reason: &str) {
        self.usage.mark_dirty(&launch.agent);
        self.on_operations_failed(&mut launch, reason);

        if let Some(tag) = launch.tag {
            self.with_supervisor(|supervisor, cx| supervisor.on_proposal_failed(cx, tag, false, reason));
            return;
        }

        for task in launch.tasks {
            self.large_tasks.remove(&task.key);
            let status_reason = Reason::MasterDisconnected;
            self.send_task_dropped(&launch.agent, &task, TaskState::TaskDropped, status_reason, reason);
        }
    }

    fn send_task_dropped(
        &mut self,
        agent: &AgentId,
        task: &PendingTask,
        state: TaskState,
        reason: Reason,
        message: &str,
    ) {
        let key = &task.key;
        let record = self.registry.frameworks.get(&key.framework);
        let partition_aware = record.is_some_and(|record| record.is_partition_aware());
        let state = state.for_framework(partition_aware);
        let status =
            self.build_unlaunched_status(key, &task.info, Some(agent.to_proto()), state, reason, message);
        self.send_update(&key.framework, status, state);
    }
}
