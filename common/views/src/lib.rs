//! JSON documents of the masters' `/tepui/v1` API, which the masters write and their clients read.
//!
//! A client may be older or newer than its masters. A field that every release sends is required, so that a malformed
//! response is an error and not an empty list. A later field needs a default, and an enum accepts unknown values.
//! Views that only the dashboard reads are not deserialized. Times are Unix milliseconds.

pub mod actions;
pub mod agents;
pub mod cluster;
mod document;
pub mod live;
pub mod queue;
pub mod roles;
pub mod tasks;
pub mod webhooks;
pub mod workloads;

pub use document::{Detail, Origin, Page, Quantities, Scalars, Stamped, Verbatim};
