//! Configuration, inputs and actions of the scheduler session.

use bytes::Bytes;

use super::super::event::Event;
use crate::v1;
use crate::v1::scheduler::Call;

/// Configuration of a session. Times are in milliseconds.
#[derive(Debug, Clone, PartialEq)]
pub struct SessionConfig {
    /// The framework to subscribe, with its ID if it has subscribed before.
    pub framework: v1::FrameworkInfo,
    /// Roles whose offers are initially suppressed.
    pub suppressed_roles: Vec<String>,
    /// Initial backoff between attempts to subscribe.
    pub retry_initial_ms: u64,
    /// Maximum backoff between attempts to subscribe.
    pub retry_max_ms: u64,
    /// Timeout for the SUBSCRIBED event after a master has accepted SUBSCRIBE.
    pub greeting_ms: u64,
    /// Number of missed heartbeats after which the stream counts as lost.
    pub missed_heartbeats: u32,
    /// Initial delay before tasks that got no reconciliation update are reconciled again.
    pub reconcile_initial_ms: u64,
    /// Maximum delay between such retries.
    pub reconcile_max_ms: u64,
}

impl SessionConfig {
    /// Returns the default configuration for a framework.
    pub fn new(framework: v1::FrameworkInfo) -> Self {
        SessionConfig {
            framework,
            suppressed_roles: Vec::new(),
            retry_initial_ms: 20,
            retry_max_ms: 1_000,
            greeting_ms: 10_000,
            missed_heartbeats: 3,
            reconcile_initial_ms: 5_000,
            reconcile_max_ms: 60_000,
        }
    }
}

/// A command from the framework.
#[derive(Debug, Clone, PartialEq)]
pub enum Command {
    /// Sends a call to the master.
    Call(Box<Call>),
    /// Acknowledges a status update that the framework has processed.
    Acknowledge {
        /// The agent that retries the update.
        agent_id: v1::AgentId,
        /// The task.
        task_id: v1::TaskId,
        /// The update's UUID.
        uuid: Bytes,
    },
    /// Stops immediately, without changing anything on the master.
    Stop,
    /// The framework has dropped its channels: finishes the queued calls, then stops.
    Abandon,
}

impl Command {
    /// Returns the acknowledgement of an update, or `None` if it needs none.
    pub fn acknowledge(status: &v1::TaskStatus) -> Option<Command> {
        Some(Command::Acknowledge {
            agent_id: status.agent_id.clone()?,
            task_id: status.task_id.clone()?,
            uuid: status.uuid.clone()?,
        })
    }
}

/// An input of the session.
#[derive(Debug, Clone, PartialEq)]
pub enum Input {
    /// Time has passed; also the first input.
    Tick,
    /// A master accepted SUBSCRIBE and opened a stream.
    Opened {
        /// Its `Mesos-Stream-Id`.
        stream_id: String,
    },
    /// The attempt to subscribe failed.
    OpenFailed {
        /// Human-readable cause.
        reason: String,
        /// Whether the request itself was rejected, so that retrying does not help.
        fatal: bool,
    },
    /// An event on the open stream.
    Event(Box<v1::scheduler::Event>),
    /// The open stream ended or failed.
    StreamEnded {
        /// Human-readable cause.
        reason: String,
    },
    /// The calls of one request have completed.
    Answered {
        /// Token and outcome of each call, in the order in which they were sent.
        answers: Vec<(u64, CallAnswer)>,
    },
    /// A command from the framework.
    Command(Command),
}

/// Outcome of a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CallAnswer {
    /// 2xx.
    Accepted,
    /// 4xx: no effect.
    Refused {
        /// HTTP status.
        status: u16,
        /// The master's error message.
        reason: String,
    },
    /// Redirected: no effect, and the master is no longer the leader.
    NotLeading,
    /// No connection: no effect.
    NotSent {
        /// Human-readable cause.
        reason: String,
    },
    /// The call may or may not have taken effect.
    Unknown {
        /// Human-readable cause.
        reason: String,
    },
}

/// An action for the driver. Actions must be performed in order.
#[derive(Debug, Clone, PartialEq)]
pub enum Action {
    /// Find the leader and send SUBSCRIBE. The result is reported as `Opened` or `OpenFailed`.
    Open {
        /// The SUBSCRIBE call.
        call: Box<Call>,
    },
    /// Drop the open stream. It must produce no further inputs.
    Close,
    /// Send calls to the master of the open stream, in order and in one request. The result is reported as `Answered`,
    /// even after a `Close`.
    Send {
        /// Value of the `Mesos-Stream-Id` header.
        stream_id: String,
        /// At least one call, each with the token that identifies it in `Answered`.
        calls: Vec<(u64, Box<Call>)>,
    },
    /// Deliver an event to the framework.
    Deliver(Event),
    /// The session has ended; `Err` if the master permanently rejected this framework.
    End(Result<(), String>),
}
