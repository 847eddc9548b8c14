//! Thread priority: lowers the CPU priority of threads that do background work.

use rustix::process::setpriority_process;

/// Nice value of low-priority threads.
pub(crate) const BACKGROUND_NICE: i32 = 10;

/// Permanently lowers the priority of the calling thread.
pub(crate) fn lower() {
    if let Err(error) = setpriority_process(None, BACKGROUND_NICE) {
        tracing::debug!(%error, "failed to lower the thread's priority");
    }
}
