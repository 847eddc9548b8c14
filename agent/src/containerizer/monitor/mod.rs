//! Monitoring of running containers: disk usage, the volumes' space, output size, ports and resource statistics.

pub(super) mod deleted_files;
pub(super) mod disk;
pub(super) mod output;
pub(super) mod ports;
pub(super) mod traffic;
pub(super) mod usage;
pub(super) mod volume_space;
