//! Events that the executor driver delivers to the executor.

use std::time::Duration;

use bytes::Bytes;

use crate::v1;

/// An event for the executor.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The executor is subscribed to its agent.
    Subscribed {
        /// Information about the executor, its framework and its agent.
        info: Box<v1::executor::event::Subscribed>,
        /// False for the first subscription.
        again: bool,
    },
    /// The connection to the agent was lost. The driver reconnects and buffers updates; tasks keep running.
    Disconnected {
        /// Human-readable cause.
        reason: String,
    },
    /// A task to run.
    Launch(Box<v1::TaskInfo>),
    /// A task group to run: all of its tasks or none.
    LaunchGroup(Vec<v1::TaskInfo>),
    /// A request to kill a task.
    Kill {
        /// The task to kill.
        task_id: v1::TaskId,
        /// Grace period, if the framework set one.
        grace: Option<Duration>,
    },
    /// A message from the scheduler.
    Message(Bytes),
    /// The executor must kill all its tasks and exit within the grace period, or it is killed. Also delivered when the
    /// agent does not come back.
    Shutdown,
    /// The agent permanently rejected a status update. It is not retried.
    Refused {
        /// The task that the update was about.
        task_id: Option<v1::TaskId>,
        /// HTTP status.
        status: u16,
        /// The agent's error message.
        reason: String,
    },
}
