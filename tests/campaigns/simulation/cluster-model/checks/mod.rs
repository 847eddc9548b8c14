//! Invariants of a run, and the ground truth against which they are checked.

pub(super) mod failover_grace;
pub(super) mod ground_truth;
pub(super) mod invariants;
pub(super) mod quotas;
pub(super) mod repeats;
pub(super) mod retries;
pub(super) mod sharing;
