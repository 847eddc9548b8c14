//! Tests of the scheduler APIs: their contract, admission and back-pressure.

mod admission;
mod batch_api;
mod contract;
mod contract_bytes;
mod contract_order;
pub(super) mod contract_tables;
pub(super) mod contract_values;
mod overload;
mod rate_limit;
