//! Leadership of the master core: election and step-down, warm standby and the cluster feature level.

pub(super) mod election;
pub(super) mod feature_level;
pub(super) mod standby;
