//! Checks of the guarantees during and after each cycle.

pub(super) mod consistency;
pub(super) mod health;
pub(super) mod history;
pub(super) mod ledger;
pub(super) mod monitor;
