//! Task life cycle on the leader: launches, status updates, acknowledgements, kills and reconciliation.

pub(super) mod acknowledge;
pub(super) mod backlog;
pub(super) mod deduplicator;
pub(super) mod kill;
pub(super) mod launch_split;
pub(super) mod probes;
pub(super) mod reconcile;
pub(super) mod reports;
