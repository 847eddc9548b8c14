//! Runtime around the core: the event loop that owns it, performs its effects and logs its events.

mod effects;
mod event_loop;
mod file_runtime;
mod logger;

pub(crate) use event_loop::{EventLoop, EventLoopParts};
pub(crate) use file_runtime::FileRuntime;
