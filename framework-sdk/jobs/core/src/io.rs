//! Configuration, inputs and effects of the [`JobScheduler`](crate::JobScheduler).

use bytes::Bytes;
use tepui_proto::v1;

use crate::command::{Command, Rejection, Response};

/// Configuration of a job scheduler.
#[derive(Debug, Clone, Default)]
pub struct Config {
    /// The framework's only role.
    pub role: String,
    /// The framework's principal, which reservations and volumes must name.
    pub principal: Option<String>,
}

/// An event for the job scheduler.
#[derive(Debug)]
pub enum Input {
    /// The framework has subscribed, for the first time or again.
    Subscribed,
    /// The subscription was lost.
    Disconnected,
    /// Resource offers.
    Offers(Vec<v1::Offer>),
    /// An offer was rescinded.
    Rescind(v1::OfferId),
    /// Requests to vacate agents.
    InverseOffers(Vec<v1::InverseOffer>),
    /// A task status update that has not been acknowledged.
    Update(Box<v1::TaskStatus>),
    /// A call failed, or its outcome is unknown.
    CallFailed {
        /// Type of the call.
        call: v1::scheduler::call::Type,
        /// The tasks that it was to launch, kill or reconcile.
        task_ids: Vec<v1::TaskId>,
        /// The master's error message, if it rejected the call for good.
        refusal: Option<String>,
    },
    /// The outstanding [`Write`] is committed.
    Written,
    /// A user's command.
    Command {
        /// Identifies the command in [`Effect::Respond`].
        id: u64,
        /// Idempotency key: a change that is repeated with the same key is applied once. Empty for none.
        key: String,
        /// The command.
        command: Box<Command>,
    },
}

/// An action for the shell. Effects must be started in order.
#[derive(Debug)]
pub enum Effect {
    /// Commit atomically, retrying until it succeeds, then report [`Input::Written`]. At most one is outstanding.
    Write(Write),
    /// Send a call. It lacks the framework ID.
    Call(Box<v1::scheduler::Call>),
    /// Acknowledge an update.
    Acknowledge(Box<v1::TaskStatus>),
    /// Respond to a command.
    Respond {
        /// The ID from [`Input::Command`].
        id: u64,
        /// The outcome.
        result: Result<Response, Rejection>,
    },
}

/// An atomic change of the store. `None` deletes a key, which may be absent.
#[derive(Debug, Clone, Default)]
pub struct Write {
    /// Records by key.
    pub records: Vec<(String, Option<Bytes>)>,
}
