//! Labels with which a framework tells the masters how a task may be planned around, and the limits of `REQUEST`.

use crate::tepui::sharing::{Preemption, preemption::Cause};
use crate::v1;

/// The most demands that one `REQUEST` may state.
pub const MAX_DEMANDS: usize = 64;

const WORKLOAD_LABEL: &str = "tepui.workload";
const PREEMPTIBLE_LABEL: &str = "tepui.preemptible";
const MOVABLE_LABEL: &str = "tepui.movable";
const ONE_PER_AGENT_LABEL: &str = "tepui.one_per_agent";
const TIME_LIMIT_LABEL: &str = "tepui.time_limit_ms";
const PRIORITY_LABEL: &str = "tepui.priority";
const GANG_LABEL: &str = "tepui.gang";
const DEMAND_LABEL: &str = "tepui.demand";
const QUIET_START_LABEL: &str = "tepui.quiet_start_ms";

/// Whether a task ends by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Workload {
    /// The framework did not say.
    #[default]
    Unknown,
    /// The task ends, so a claim can wait for it.
    Batch,
    /// The task runs until it is stopped. No claim waits for it, and its loss entitles its framework to a replacement.
    Service,
}

/// What a task's labels tell the masters' queue and its agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TaskTraits {
    pub workload: Workload,
    /// The masters may evict the task.
    pub preemptible: bool,
    /// The replacement of this service can run on any agent, so room can be made before its framework asks.
    pub movable: bool,
    /// Restricts `movable` to the agents on which the framework has no other task.
    pub one_per_agent: bool,
    /// The task ends within this time of its start.
    pub time_limit_ms: Option<u64>,
    /// Rank among the framework's own work; higher goes first.
    pub priority: u32,
    /// Tasks of a framework with the same gang are evicted together or not at all.
    pub gang: Option<String>,
    /// The name of the demand that the task's launch reduces by one.
    pub demand: Option<String>,
    /// The agent may report the task's start this late, and only its end if it has ended by then.
    pub quiet_start_ms: Option<u64>,
}

impl TaskTraits {
    /// Returns the traits of a task that says only what kind of workload it is.
    pub fn new(workload: Workload) -> Self {
        Self { workload, ..Self::default() }
    }

    /// Reads a task's labels. A value that cannot be read counts as absent, which never makes a task preemptible.
    pub fn from_labels(labels: Option<&v1::Labels>) -> Self {
        let mut traits = Self::default();
        for label in labels.iter().flat_map(|labels| &labels.labels) {
            match (label.key(), label.value()) {
                (WORKLOAD_LABEL, "batch") => traits.workload = Workload::Batch,
                (WORKLOAD_LABEL, "service") => traits.workload = Workload::Service,
                (PREEMPTIBLE_LABEL, value) => traits.preemptible = value == "true",
                (MOVABLE_LABEL, value) => traits.movable = value == "true",
                (ONE_PER_AGENT_LABEL, value) => traits.one_per_agent = value == "true",
                (TIME_LIMIT_LABEL, value) => traits.time_limit_ms = value.parse().ok(),
                (PRIORITY_LABEL, value) => traits.priority = value.parse().unwrap_or(0),
                (GANG_LABEL, value) => traits.gang = Some(value.to_owned()),
                (DEMAND_LABEL, value) => traits.demand = Some(value.to_owned()),
                (QUIET_START_LABEL, value) => traits.quiet_start_ms = value.parse().ok(),
                _ => {}
            }
        }
        traits
    }

    /// Appends the labels for these traits to a task's. The last label of a key counts, so these override the others.
    pub fn add_to(&self, task: &mut v1::TaskInfo) {
        let workload = match self.workload {
            Workload::Unknown => None,
            Workload::Batch => Some("batch".to_owned()),
            Workload::Service => Some("service".to_owned()),
        };
        let values = [
            (WORKLOAD_LABEL, workload),
            (PREEMPTIBLE_LABEL, self.preemptible.then(|| "true".to_owned())),
            (MOVABLE_LABEL, self.movable.then(|| "true".to_owned())),
            (ONE_PER_AGENT_LABEL, self.one_per_agent.then(|| "true".to_owned())),
            (TIME_LIMIT_LABEL, self.time_limit_ms.map(|limit_ms| limit_ms.to_string())),
            (PRIORITY_LABEL, (self.priority > 0).then(|| self.priority.to_string())),
            (GANG_LABEL, self.gang.clone()),
            (DEMAND_LABEL, self.demand.clone()),
            (QUIET_START_LABEL, self.quiet_start_ms.map(|delay_ms| delay_ms.to_string())),
        ];

        for (key, value) in values {
            if value.is_some() {
                task.labels
                    .get_or_insert_default()
                    .labels
                    .push(v1::Label { key: Some(key.to_owned()), value });
            }
        }
    }
}

/// Returns the sentence that tells people why a task was evicted.
pub fn describe_preemption(preemption: &Preemption) -> String {
    let demand = preemption.demand();
    let role = preemption.role();
    match preemption.cause() {
        Cause::Guarantee => format!("preempted for '{demand}', because role '{role}' is below its guarantee"),
        Cause::Replacement => format!("preempted for '{demand}' of role '{role}', which replaces lost work"),
        Cause::Priority => format!("preempted for '{demand}', which has a higher priority"),
        Cause::Unknown => format!("preempted for '{demand}' of role '{role}'"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn traits_are_read_back_from_their_labels() {
        let all = TaskTraits {
            workload: Workload::Batch,
            preemptible: true,
            movable: true,
            one_per_agent: true,
            time_limit_ms: Some(5_000),
            priority: 7,
            gang: Some("train.1".to_owned()),
            demand: Some("train".to_owned()),
            quiet_start_ms: Some(50),
        };

        for traits in [TaskTraits::default(), TaskTraits::new(Workload::Service), all] {
            let mut task = v1::TaskInfo::default();
            traits.add_to(&mut task);
            assert_eq!(TaskTraits::from_labels(task.labels.as_ref()), traits);
        }
    }

    #[test]
    fn only_the_value_true_makes_a_task_preemptible() {
        for value in [None, Some("false"), Some("")] {
            let label =
                v1::Label { key: Some(PREEMPTIBLE_LABEL.to_owned()), value: value.map(str::to_owned) };
            assert!(!TaskTraits::from_labels(Some(&v1::Labels { labels: vec![label] })).preemptible);
        }
    }
}
