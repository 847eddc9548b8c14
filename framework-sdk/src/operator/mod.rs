//! Client of the Mesos v1 operator API and of Tepui's own operator API.
//!
//! [`Client`] contacts any master, follows redirects to the leader and retries until a deadline.

mod agents;
mod client;
mod raft;
mod subscription;
pub(crate) mod tepui_client;

pub use client::{Client, OperatorError};
pub use subscription::Subscription;
