//! The LAUNCH_GROUP operation: adds a task group to an ACCEPT, whole and on one executor.

use tepui_proto::v1;
use tepui_proto::v1::offer::operation::LaunchGroup;
use tepui_proto::v1::task_status::Reason;

use super::{AcceptState, LargeTasks, add_checked_task, build_task_error, is_id_in_use, live_executor};
use crate::ids::ExecutorId;
use crate::master::access::authorize_task;
use crate::master::offers::accept_split::AcceptStep;
use crate::master::tasks::launch_split;
use crate::master::{Context, Outbox};
use crate::registry::Registry;
use crate::validation::{self, GroupContext, TaskContext};

pub(super) fn shares_cgroups(container: Option<&v1::ContainerInfo>) -> bool {
    container.and_then(|container| container.linux_info.as_ref()?.share_cgroups).unwrap_or(true)
}

/// Adds a task group to the ACCEPT, or returns the statuses that refuse it.
pub(crate) fn add_task_group(
    cx: &Context,
    out: &mut Outbox,
    large_tasks: &mut LargeTasks,
    state: &mut AcceptState,
    launch: LaunchGroup,
) -> Result<(), Vec<v1::TaskStatus>> {
    let mut tasks = launch.task_group.unwrap_or_default().tasks;
    for task in &mut tasks {
        if task.executor.is_none() {
            task.executor = launch.executor.clone();
        }
    }

    // A group is launched whole or not at all, so one task's error is reported for every task.
    let refuse = |state: &AcceptState, reason: Reason, message: &str| -> Vec<_> {
        tasks.iter().map(|task| build_task_error(cx, state, task, reason, message)).collect()
    };
    if let Err(denial) = tasks.iter().try_for_each(|task| authorize_task(cx, out, state, task)) {
        return Err(refuse(state, Reason::TaskGroupUnauthorized, &denial.reason));
    }

    let id_in_use: Vec<bool> = tasks.iter().map(|task| is_id_in_use(cx, state, task)).collect();
    let live_executor = tasks.first().and_then(|task| live_executor(&cx.registry, state, task));
    let context = GroupContext {
        task: TaskContext {
            framework: &state.record,
            agent_id: &state.agent,
            role: &state.role,
            remaining: &state.remaining,
            id_in_use: false,
            live_executor: live_executor.as_ref(),
        },
        executor: launch.executor.as_ref(),
        id_in_use: &id_in_use,
        share_cgroups: executor_shares_cgroups(&cx.registry, state, tasks.first()),
    };

    match validation::validate_task_group(&tasks, &context) {
        Ok(checked) => {
            // The number distinguishes adjacent task groups within one ACCEPT.
            let group = state.tasks.last().map_or(1, |earlier| earlier.group + 1);
            if live_executor.is_none()
                && let Some(first) = checked.first()
            {
                state.add_new_executor(first);
            }
            for task in checked {
                add_checked_task(cx, large_tasks, state, task, group);
            }
            trim_task_group(large_tasks, state, &tasks);
            Ok(())
        }
        Err(rejection) => Err(refuse(state, Reason::TaskGroupInvalid, &rejection.reason)),
    }
}

/// Returns whether the existing tasks of this task's executor share its cgroups, or `None` if it has no tasks on
/// the agent.
fn executor_shares_cgroups(
    registry: &Registry,
    state: &AcceptState,
    task: Option<&v1::TaskInfo>,
) -> Option<bool> {
    let executor_id = task?.executor.as_ref()?.executor_id.as_ref()?;
    if let Some(pending) = state.pending_executors.get(executor_id.value()) {
        return Some(pending.share_cgroups);
    }

    let mut committed = registry.tasks_between(&state.framework, &state.agent);
    let is_executor = |id: &ExecutorId| id.as_str() == executor_id.value();
    let committed = committed
        .find(|row| row.executor.as_ref().is_some_and(is_executor))
        .and_then(|row| row.decode().task);
    committed.map(|task| shares_cgroups(task.container.as_ref()))
}

/// Omits the `TaskInfo`s of a task group from the log if the group is too large. A group must be committed in a
/// single entry.
fn trim_task_group(large_tasks: &mut LargeTasks, state: &mut AcceptState, tasks: &[v1::TaskInfo]) {
    let first = state.entries.len().saturating_sub(tasks.len());
    let Some(entries) = state.entries.get_mut(first..) else { return };
    if entries.iter().map(AcceptStep::bytes).sum::<usize>() <= launch_split::MAX_PART_BYTES {
        return;
    }

    for (entry, task) in entries.iter_mut().zip(state.tasks.iter().skip(state.tasks.len() - tasks.len())) {
        if let AcceptStep::Launch(item) = entry
            && launch_split::omit_large_info(item, 0)
        {
            large_tasks.insert(task.key.clone(), task.info.clone());
        }
    }
}
