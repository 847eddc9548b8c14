//! Renders frameworks, executors and tasks for the operator API, sorted into the lists of its responses.

use tepui_proto::v1;
use v1::agent::response::{GetExecutors, GetFrameworks, GetState, GetTasks, get_executors, get_frameworks};

use super::{AgentSnapshot, ExecutorSnapshot, FrameworkSnapshot, TaskStage};

/// Lists tasks by stage. No task is ever pending, since an accepted task gets its executor immediately.
pub(crate) fn get_tasks(snapshot: &AgentSnapshot) -> GetTasks {
    let mut all = GetTasks::default();
    for entry in snapshot.tasks() {
        let list = match entry.stage {
            TaskStage::Queued => &mut all.queued_tasks,
            TaskStage::Launched => &mut all.launched_tasks,
            TaskStage::Terminated => &mut all.terminated_tasks,
            TaskStage::Completed => &mut all.completed_tasks,
        };
        list.push(entry.task.clone());
    }
    all
}

pub(crate) fn get_executors(snapshot: &AgentSnapshot) -> GetExecutors {
    let render = |(_, executor): (&FrameworkSnapshot, &ExecutorSnapshot)| get_executors::Executor {
        executor_info: Some(executor.info.clone()),
    };
    GetExecutors {
        executors: snapshot.executors().map(render).collect(),
        completed_executors: snapshot.completed_executors().map(render).collect(),
    }
}

pub(crate) fn get_frameworks(snapshot: &AgentSnapshot) -> GetFrameworks {
    let render = |framework: &FrameworkSnapshot| get_frameworks::Framework {
        framework_info: Some(framework.info.clone()),
    };
    GetFrameworks {
        frameworks: snapshot.frameworks.iter().map(render).collect(),
        completed_frameworks: snapshot.completed_frameworks.iter().map(render).collect(),
    }
}

pub(crate) fn get_state(snapshot: &AgentSnapshot) -> GetState {
    GetState {
        get_tasks: Some(get_tasks(snapshot)),
        get_executors: Some(get_executors(snapshot)),
        get_frameworks: Some(get_frameworks(snapshot)),
    }
}
