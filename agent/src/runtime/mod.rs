//! Runtime around the core: the event loop that owns it, the handle to that loop, the clock, logging and counters.

mod clock;
pub(crate) mod container_metrics;
mod effects;
mod event_loop;
mod executor_streams;
mod file_runtime;
mod handle;
mod logger;
mod stats;

pub(crate) use clock::milliseconds;
pub(crate) use event_loop::{EventLoop, EventLoopParts};
pub(crate) use executor_streams::ExecutorStreams;
pub(crate) use file_runtime::FileRuntime;
pub(crate) use handle::{LinkEvent, LoopHandle, LoopReceivers, OutgoingCall};
pub(crate) use stats::{AgentStats, Counter};
