//! Recovery of checkpointed executors after an agent restart.
//!
//! Executors of frameworks without checkpointing do not survive the restart.

use super::{Executor, Phase, ShutdownCause};
use crate::agent::{Agent, Turn};
use crate::checkpoint::{ExecutorRecord, State};
use crate::executors::termination::Termination;
use crate::tasks::task;
use crate::timers::Timer;
use crate::{ExecutorKey, Exit, RecoveredProcess, ResourceLimits, TaskKey};

impl State {
    /// Returns whether this framework enabled checkpointing, so that its tasks and executors survive an agent restart.
    pub fn outlives_agent(&self, framework_id: &str) -> bool {
        self.frameworks.get(framework_id).is_some_and(|framework| framework.checkpoint())
    }
}

impl Executor {
    pub(crate) fn recovered(key: ExecutorKey, record: ExecutorRecord) -> Self {
        Self {
            key,
            info: record.info,
            container_id: record.container_id,
            phase: Phase::Recovering,
            pid: None,
            connection: None,
            // Unknown, so assume that a task was delivered.
            has_received_task: true,
            limits: ResourceLimits::default(),
            shutdown_cause: None,
        }
    }
}

impl Agent {
    pub(crate) fn recover_executor(
        &mut self,
        turn: &mut Turn<'_>,
        key: &ExecutorKey,
        process: Option<RecoveredProcess>,
    ) {
        if !self.is_checkpointing(&key.framework_id) {
            self.forget_executor(turn, key);
            return;
        }

        match process {
            Some(RecoveredProcess::Running { pid, .. }) => self.await_executor(turn, key, pid),
            Some(RecoveredProcess::Exited(exit)) => {
                self.remove_executor(turn, key, Termination::Exited(exit))
            }
            Some(RecoveredProcess::NeverStarted) => {
                // Its tasks were never delivered.
                self.requeue(key);
                let message = "the agent restarted before the executor was started".to_owned();
                self.remove_executor(turn, key, Termination::Exited(Exit::Unknown { message }));
            }
            Some(RecoveredProcess::Lost { message }) => {
                let message = format!("lost while the agent was down: {message}");
                self.remove_executor(turn, key, Termination::Exited(Exit::Unknown { message }));
            }
            None => {
                let message = "no process or exit status was found".to_owned();
                self.remove_executor(turn, key, Termination::Exited(Exit::Unknown { message }));
            }
        }
    }

    /// Waits for a recovered executor to resubscribe. Its tasks count as delivered until it reports which ones it has.
    fn await_executor(&mut self, turn: &mut Turn<'_>, key: &ExecutorKey, pid: u32) {
        let Some(executor) = self.executors.get_mut(key) else { return };
        executor.pid = Some(pid);
        for task in self.tasks.values_mut().filter(|task| task.executor.as_ref() == Some(key)) {
            if task.phase == task::Phase::Recovering {
                task.phase = task::Phase::Running;
                task.pid = Some(pid);
            }
        }

        if self.tasks_of_executor(key).any(|task| task.abandoned && task.phase != task::Phase::Done) {
            self.shut_down_executor(turn, key, ShutdownCause::FrameworkRemoved);
            return;
        }

        let at_ms = turn.now.mono_ms.saturating_add(self.config.executor_reregistration_timeout_ms);
        self.timers.set(Timer::ExecutorRegistration(key.clone()), at_ms);
    }

    fn requeue(&mut self, key: &ExecutorKey) {
        for task in self.tasks.values_mut().filter(|task| task.executor.as_ref() == Some(key)) {
            if task.phase == task::Phase::Recovering {
                task.phase = task::Phase::Queued;
            }
        }
    }

    /// Drops an executor of a framework without checkpointing. It terminated with the agent, and the master notified
    /// the framework when the agent disconnected.
    fn forget_executor(&mut self, turn: &mut Turn<'_>, key: &ExecutorKey) {
        let message = "the agent restarted, and the framework does not checkpoint".to_owned();
        let tasks: Vec<TaskKey> = self.tasks_of_executor(key).map(|task| task.key.clone()).collect();
        for task in tasks {
            self.forget(turn, &task);
        }
        self.remove_executor(turn, key, Termination::Exited(Exit::Unknown { message }));
    }
}
