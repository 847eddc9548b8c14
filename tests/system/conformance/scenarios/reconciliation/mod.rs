//! Section E: reconciliation.

pub(crate) mod operations;
pub(crate) mod tasks;
