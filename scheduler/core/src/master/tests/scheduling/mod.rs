//! Tests of frameworks and their offers: subscription, admission of calls, and offer operations.

mod accept;
mod access;
mod admission;
mod backpressure;
mod fixed_ports;
mod frameworks;
mod offers;
mod operation_errors;
pub(super) mod operations;
mod suppression;
mod volumes;
mod warnings;
