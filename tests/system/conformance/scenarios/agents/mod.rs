//! Section F: agent failures.

pub(crate) mod crashes;
pub(crate) mod partitions;
pub(crate) mod removal;
pub(crate) mod reservations;
pub(crate) mod restarts;
