//! Test support for the master core: a harness around a `Master` with an in-memory log, fake agents and frameworks, and
//! message builders.
//!
//! For tests only, in this crate and in others (as the package `tepui-scheduler-testing`). The helpers panic on
//! anything unexpected.

mod agents;
mod builders;
mod display_state;
mod frameworks;
mod harness;
mod operations;
mod security;
mod status_codes;

pub use agents::AgentPeer;
pub use builders::{
    agent_info, driver_spec, equals_resources, executor_task, framework_info, launch, launch_group,
    resources, task, uuid,
};
pub use display_state::AgentDisplayState;
pub use frameworks::FrameworkPeer;
pub use harness::{Harness, MAX_ENTRY_BYTES};
pub use operations::{
    create, destroy, grow, operation, reserve, reserved, shared, shrink, unreserve, volume, with_id,
};
pub use status_codes::status_code;
