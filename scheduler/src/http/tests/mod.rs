//! Router-level tests: the whole API as one service, with the test reading the event loop's queue.

mod access;
mod backup;
mod core_fixture;
mod diagnostics;
mod discovery;
mod dns;
mod fixture;
mod forwarding;
mod large_reads;
mod legacy;
mod masters;
mod metrics;
mod queue;
mod reads;
mod reported_fields;
mod scheduler_api;
mod secure_fixture;
mod unknown_input;
mod views;
