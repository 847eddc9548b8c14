//! The tasks of a stream: the generations of its driver, and its executors.

use anyhow::Context;
use tepui_sdk::operator::Client;
use tepui_sdk::tepui::operator::Driver;

use crate::commands::work::drivers;
use crate::sandbox::SandboxId;

/// The masters' own framework, whose tasks are the drivers.
const DRIVERS_FRAMEWORK: &str = "tepui-drivers";

/// A task that the masters still remember.
pub(crate) struct StreamTask {
    pub(crate) sandbox: SandboxId,
    /// `None` for an executor.
    pub(crate) generation: Option<u64>,
    pub(crate) is_active: bool,
}

/// Returns the launches of the driver, oldest first.
pub(crate) fn list_launches(driver: &Driver) -> Vec<StreamTask> {
    let mut tasks = Vec::new();
    for attempt in &driver.attempts {
        let Some((task_id, agent_id)) = attempt.task_id.as_ref().zip(attempt.agent_id.as_ref()) else {
            continue;
        };
        let sandbox = SandboxId {
            agent_id: agent_id.value().to_owned(),
            framework_id: DRIVERS_FRAMEWORK.to_owned(),
            task_id: task_id.value().to_owned(),
            executor_id: String::new(),
        };
        tasks.push(StreamTask {
            sandbox,
            generation: Some(attempt.generation()),
            is_active: attempt.state.is_none(),
        });
    }
    tasks
}

/// Returns the launches of the driver, followed by the executors.
pub(crate) async fn list_all(client: &Client, driver: &Driver) -> anyhow::Result<Vec<StreamTask>> {
    let mut tasks = list_launches(driver);
    let all = Box::pin(client.get_tasks()).await.context("get the tasks")?;
    for task in all.completed_tasks.iter().chain(&all.tasks) {
        let sandbox = SandboxId::of(task);
        if sandbox.framework_id == drivers::framework_id(driver) {
            tasks.push(StreamTask { sandbox, generation: None, is_active: !task.state().is_terminal() });
        }
    }
    Ok(tasks)
}
