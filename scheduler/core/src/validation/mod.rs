//! Semantic validation of calls from frameworks, agents and operators.
//!
//! Validators have no side effects and return `Result<Checked…, Rejection>`, where the rejection names the invalid
//! field. The master checks whether the objects that a call refers to exist.

mod agents;
mod calls;
mod checks;
mod disks;
mod driver;
mod framework;
mod group;
mod machines;
mod operations;
mod principal;
mod register;
mod roles;
mod task;

use std::fmt;

pub use agents::{AGENT_CALLS_TOGETHER, AGENT_LINK_FORMAT, agent_call};
pub use calls::call;
pub(crate) use driver::MIN_LEASE_MS;
pub use driver::driver;
pub use framework::{CheckedFramework, framework, roles};
pub use group::{GroupContext, group};
pub(crate) use machines::name as machine_name;
pub use machines::{machines, schedule};
pub use operations::{Asker, CheckedOperation, operation, own_resources};
pub use principal::principal;
pub use register::{MAX_VALUE_BYTES, state_cas};
pub use roles::{quota_request, quotas, weights};
pub use task::{CheckedTask, TaskContext, is_small, task};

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
