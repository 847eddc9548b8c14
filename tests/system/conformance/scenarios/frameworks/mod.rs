//! Section D: the life cycle of frameworks.

pub(crate) mod reconnect;
pub(crate) mod updates;
