//! Section C: tasks and executors.

pub(crate) mod containers;
pub(crate) mod executors;
pub(crate) mod kills;
pub(crate) mod lifecycle;
pub(crate) mod validation;
