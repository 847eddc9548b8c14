//! Resource offers: their table, the operations of an ACCEPT and per-agent resource accounting.

pub(super) mod accept;
pub(super) mod accept_split;
pub(super) mod fixed_ports;
pub(super) mod lifecycle;
pub(super) mod operations;
pub(super) mod reservation_quota;
pub(super) mod usage;
