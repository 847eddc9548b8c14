//! The operator API's event stream (SUBSCRIBE), served by the leader: a snapshot, followed by every change to agents,
//! frameworks and tasks.
//!
//! Events are derived by comparing the registry that subscribers last saw with the latest one, so two changes to a task
//! within one applied batch are coalesced, except that each retained status is still reported.

mod diff;
mod task;

pub(crate) use task::{OperatorEvents, OperatorEventsHandle, Parts};
