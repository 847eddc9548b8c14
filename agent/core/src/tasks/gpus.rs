//! GPU assignment: gives each command with a `gpus` resource devices of its own in `CUDA_VISIBLE_DEVICES`.
//! On an agent that offers GPUs, other commands get an empty list.
//!
//! The variable is added to the task before its launch is checkpointed, so the assignment needs no other state.

use tepui_proto::v1;

use crate::agent::Agent;
use crate::executors::NewTask;
use crate::tasks::task::Phase;
use crate::tasks::validation::Rejection;

/// The variable that lists a process' GPUs.
pub const GPU_VARIABLE: &str = "CUDA_VISIBLE_DEVICES";

/// Returns the number of GPUs among `resources`.
pub fn count_gpus(resources: &[v1::Resource]) -> usize {
    let gpus = resources.iter().filter(|resource| resource.name() == "gpus");
    gpus.filter_map(|resource| resource.scalar.as_ref()?.value).sum::<f64>().round() as usize
}

impl Agent {
    /// Assigns free GPUs to those of `new` that do not choose their own. Returns a rejection if too few are free.
    pub(crate) fn assign_gpus(&self, new: &mut [NewTask]) -> Option<Rejection> {
        let offers_gpus = count_gpus(&self.config.agent_info.resources) > 0;
        for index in 0..new.len() {
            let info = &new[index].info;
            let count = count_gpus(&info.resources);
            if info.command.is_none() || device_list(info).is_some() {
                continue;
            }

            // Without the variable, a task would see all devices. A task group may use those of its executor.
            let shares_gpus =
                info.executor.as_ref().is_some_and(|executor| count_gpus(&executor.resources) > 0);
            if count == 0 && (!offers_gpus || shares_gpus) {
                continue;
            }

            let active = self.tasks.values().filter(|task| task.phase != Phase::Done).map(|task| &task.info);
            let used: Vec<&str> =
                active.chain(new.iter().map(|task| &task.info)).flat_map(held_devices).collect();
            let free = self.config.gpu_devices.iter().map(String::as_str).filter(|id| !used.contains(id));
            let free: Vec<&str> = free.take(count).collect();
            if free.len() < count {
                let message =
                    format!("the task needs {count} of the agent's GPUs, but {} are free", free.len());
                return Some(Rejection::failed(message));
            }

            let name = Some(GPU_VARIABLE.to_owned());
            let value = Some(free.join(","));
            let environment =
                new[index].info.command.get_or_insert_default().environment.get_or_insert_default();
            environment.variables.push(v1::environment::Variable { name, value, ..Default::default() });
        }
        None
    }
}

fn device_list(info: &v1::TaskInfo) -> Option<&str> {
    let variables = &info.command.as_ref()?.environment.as_ref()?.variables;
    variables.iter().rfind(|variable| variable.name() == GPU_VARIABLE).map(|variable| variable.value())
}

/// A task cannot withhold more devices than it was allocated.
fn held_devices(info: &v1::TaskInfo) -> impl Iterator<Item = &str> {
    device_list(info).unwrap_or_default().split(',').map(str::trim).take(count_gpus(&info.resources))
}
