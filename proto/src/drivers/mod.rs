//! Conventions between supervised drivers and the masters: names, labels, exit codes and register contents.

pub mod child_driver;
pub mod discovery;
pub mod dns;
pub mod driver_limits;
pub mod failure;
pub mod fencing;
pub mod final_exit;
pub mod flink_health;
pub mod internal_ports;
pub mod job_driver;
pub mod registers;
pub mod restarts;
pub mod stream_scaling;
pub mod stream_status;
pub mod stream_stop;
pub mod transient_exit;
pub mod upgrade;
