//! Tests of agents: registration, sessions, unreachability and removal.

mod address_changes;
mod display_state;
mod registration;
mod removal_limits;
mod reregistration;
mod sessions;
mod unreachable;
