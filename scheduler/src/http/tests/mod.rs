//! Router-level tests: the whole API as one service, with the test reading the event loop's queue.

mod admission;
mod authentication;
mod backup;
mod batch_api;
mod contract;
mod contract_bytes;
mod contract_order;
mod contract_tables;
mod contract_values;
mod core_fixture;
mod diagnostics;
mod discovery;
mod filtered_views;
mod fixture;
mod guards;
mod large_reads;
mod legacy;
mod masters;
mod metrics;
mod overload;
mod rate_limit;
mod reads;
mod reported_fields;
mod sandbox;
mod secure_fixture;
mod views;
