//! Semantic validation of calls from frameworks, agents and operators.
//!
//! Validators have no side effects and return `Result<Checked…, Rejection>`, where the rejection names the invalid
//! field. The master checks whether the objects that a call refers to exist.

mod agents;
mod calls;
mod common;
mod disks;
mod driver;
mod framework;
mod group;
mod machines;
mod operations;
mod principal;
mod roles;
mod state_cas;
mod task;

use std::fmt;

pub use agents::{AGENT_LINK_FORMAT, MAX_AGENT_BATCH_CALLS, validate_agent_call};
pub use calls::validate_call;
pub(crate) use driver::MIN_LEASE_MS;
pub use driver::validate_driver;
pub use framework::{CheckedFramework, resolve_roles, validate_framework};
pub use group::{GroupContext, validate_task_group};
pub(crate) use machines::name as machine_name;
pub use machines::{validate_machines, validate_schedule};
pub use operations::{CheckedOperation, Requester, validate_agent_resources, validate_operation};
pub use principal::validate_principal;
pub use roles::{validate_quota_request, validate_quotas, validate_weights};
pub use state_cas::{MAX_VALUE_BYTES, validate_state_cas};
pub use task::{CheckedTask, TaskContext, is_below_minimum, validate_task};

/// A call rejected because of a client error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Rejection {
    /// The status code, if the rejection is returned as an HTTP response.
    pub status: u16,
    /// A lowercase message fragment that names the field.
    pub reason: String,
}

impl Rejection {
    /// Creates a rejection with status 400.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { status: 400, reason: reason.into() }
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}
