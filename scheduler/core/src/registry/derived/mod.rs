//! Values derived from the registry's records: indexes, resource usage and agents' digests.

pub(super) mod agent_digest;
pub(super) mod agent_index;
pub(super) mod amounts;
pub(super) mod charges;
mod child_drivers;
pub(super) mod held;
mod resumable;
