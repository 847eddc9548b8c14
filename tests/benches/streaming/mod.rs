//! Benchmarks of streams: throughput, latency and recovery.

pub(super) mod hosts;
pub(super) mod inputs;
pub(super) mod latency;
pub(super) mod recovery;
pub(super) mod stream_scale;
mod streams;
