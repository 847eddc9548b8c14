//! Tests of the master's use of the log: proposals, leader changes and feature levels.

mod feature_level;
mod leadership;
mod proposals;
mod size_limits;
mod standby;
