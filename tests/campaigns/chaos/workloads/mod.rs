//! Workloads that run during a campaign.

pub(super) mod clients;
pub(super) mod drivers;
pub(super) mod stream;
pub(super) mod tasks;
pub(super) mod writer;
