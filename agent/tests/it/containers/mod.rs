//! Tests of containers: their isolation, limits and images.

mod cgroups;
mod docker;
pub(super) mod isolation;
mod layers;
pub(super) mod namespaces;
pub(super) mod nested;
mod registry;
mod warm_pool;
