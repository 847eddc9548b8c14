//! Events that the scheduler driver delivers to the framework.

use crate::v1;

/// An event for the framework.
#[derive(Debug, Clone, PartialEq)]
pub enum Event {
    /// The framework is subscribed to the leading master and will receive offers. After a reconnect all earlier offers
    /// are invalid, and the driver reconciles its known tasks automatically.
    Subscribed {
        /// The framework ID. Store it to resubscribe after a restart.
        framework_id: v1::FrameworkId,
        /// The leading master.
        master: Option<Box<v1::MasterInfo>>,
        /// False for the first subscription of this driver.
        again: bool,
    },
    /// The connection was lost, which invalidates all offers. The driver is reconnecting.
    Disconnected {
        /// Human-readable cause.
        reason: String,
    },
    /// Resource offers.
    Offers(Vec<v1::Offer>),
    /// An offer was rescinded.
    Rescind(v1::OfferId),
    /// Requests to vacate agents for maintenance.
    InverseOffers(Vec<v1::InverseOffer>),
    /// An inverse offer was rescinded.
    RescindInverseOffer(v1::OfferId),
    /// A task status update. It is acknowledged when the framework requests the next event, unless acknowledgements are
    /// manual.
    Update(Box<v1::TaskStatus>),
    /// A status update of an offer operation.
    OperationUpdate(Box<v1::OperationStatus>),
    /// A message from an executor.
    Message(v1::scheduler::event::Message),
    /// An agent was lost, or an executor terminated.
    Failure(v1::scheduler::event::Failure),
    /// A call had no effect, or its outcome is unknown.
    CallFailed(CallFailed),
    /// The master permanently ended this framework's subscription. This is the last event.
    Error(String),
}

/// A failed call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CallFailed {
    /// Type of the call.
    pub call: v1::scheduler::call::Type,
    /// The tasks that the call was to launch, kill or reconcile.
    pub task_ids: Vec<v1::TaskId>,
    /// How the call failed.
    pub outcome: Outcome,
}

/// Outcome of a failed call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The master rejected the call. It had no effect.
    Refused {
        /// HTTP status.
        status: u16,
        /// The master's error message.
        reason: String,
    },
    /// The call never reached a leading master. It had no effect.
    NotSent {
        /// Human-readable cause.
        reason: String,
    },
    /// The call may or may not have taken effect. The driver does not retry it. It resubscribes and reconciles
    /// `task_ids`, so status updates reveal the outcome.
    Unknown {
        /// Human-readable cause.
        reason: String,
    },
}
