//! Tests of the masters' HTTP API over real sockets.

mod batched_calls;
mod dashboard;
mod invalid_input;
mod rate_limits;
mod standby_reads;
mod typed_fields;
