//! Router-level tests: the whole API as one service, with the test reading the event loop's queue.

mod admission;
mod authentication;
mod backup;
mod contract;
mod contract_bytes;
mod contract_order;
mod contract_tables;
mod contract_values;
mod fixture;
mod long;
mod masters;
mod metrics;
mod plain;
mod process;
mod rate;
mod reads;
mod sandbox;
mod shown;
mod together;
mod world;
