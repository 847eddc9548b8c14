//! Problems of a cluster whose processes differ in their release or their features.

pub(super) mod needs;
pub(in crate::monitor) mod upgrade;
