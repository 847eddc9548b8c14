//! Scenario implementations, one directory per section. Each is a function of a [`Context`](super::Context) whose error
//! reports what it observed.

pub(crate) mod agents;
pub(crate) mod frameworks;
pub(crate) mod masters;
pub(crate) mod offers;
pub(crate) mod operator_api;
pub(crate) mod protocol;
pub(crate) mod reconciliation;
pub(crate) mod tasks;
