//! Section G: master failover.

pub(crate) mod failover;
pub(crate) mod leaders;
pub(crate) mod operator_state;
