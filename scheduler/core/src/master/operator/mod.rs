//! Operator calls: stores, reservations and volumes, weights and quotas, and offer diagnostics.

pub(super) mod explain;
pub(super) mod resources;
pub(super) mod settings;
pub(super) mod stores;
