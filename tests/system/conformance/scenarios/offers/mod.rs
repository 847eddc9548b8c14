//! Section B: offers and allocation.

pub(crate) mod accept;
pub(crate) mod allocation;
pub(crate) mod contents;
pub(crate) mod filters;
