//! Tests that a stream's output is exact although its processes and the masters fail.

mod driver_crashes;
mod failure_matrix;
mod flights;
