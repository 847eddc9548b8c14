//! Identifiers used by the core: the wire ID types, and the cluster-wide keys of tasks and executors.

use std::fmt;

pub use tepui_proto::ids::{AgentId, ExecutorId, FrameworkId, OfferId, TaskId};

/// Cluster-wide key of a task. Task IDs are unique only within their framework.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TaskKey {
    pub framework: FrameworkId,
    pub task: TaskId,
}

impl TaskKey {
    pub fn new(framework: impl Into<FrameworkId>, task: impl Into<TaskId>) -> Self {
        Self { framework: framework.into(), task: task.into() }
    }
}

impl fmt::Display for TaskKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.framework, self.task)
    }
}

impl fmt::Debug for TaskKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Cluster-wide key of an executor. Executor IDs are unique only within their framework and agent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ExecutorKey {
    pub agent: AgentId,
    pub framework: FrameworkId,
    pub executor: ExecutorId,
}

/// Converts a wire ID message. Returns an empty ID if the message is absent.
pub fn from_wire<'a, Wire, Id>(wire: Option<&'a Wire>) -> Id
where
    Id: From<&'a Wire> + From<&'static str>,
{
    wire.map_or_else(|| Id::from(""), Id::from)
}

/// ID of the built-in framework that owns the tasks of all supervised drivers.
pub const DRIVERS_FRAMEWORK: &str = "tepui-drivers";

/// Prefix of the framework ID that a supervised driver subscribes with. The driver's name follows it.
pub const DRIVER_FRAMEWORK_PREFIX: &str = "tepui-driver-";
