//! Agents on the leader: registration, re-registration, sessions and calls.

pub(super) mod address_changes;
pub(super) mod calls;
mod disk_faults;
pub(super) mod display_state;
mod fitness;
pub(super) mod impairment;
pub(super) mod registration;
pub(super) mod registration_split;
pub(super) mod reregistration;
pub(super) mod session;
pub(super) mod suspicion;
