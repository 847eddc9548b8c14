//! Thread priorities under CPU contention: heartbeat and log threads get a lower nice value, and snapshot threads a
//! higher one.
//!
//! If the process may not raise priorities, the threads keep the default.

use std::{io, thread};

use rustix::process::setpriority_process;
use tokio::sync::oneshot;

/// Nice value of the Raft threads. They sleep almost always and must wake on time.
const RAISED_NICE: i32 = -5;
/// Nice value of background work, which yields to latency-sensitive threads.
const LOWERED_NICE: i32 = 10;

/// Raises the priority of the calling thread. Has no effect if the process lacks the privilege.
pub(crate) fn raise() {
    if let Err(error) = setpriority_process(None, RAISED_NICE) {
        tracing::debug!(%error, "failed to raise the priority of a Raft thread");
    }
}

/// Runs long work on a dedicated low-priority thread, where it neither delays heartbeats nor occupies the blocking
/// pool.
///
/// # Errors
/// Fails if the thread cannot be spawned, or if the work fails or panics.
pub(crate) async fn run_in_background<T: Send + 'static>(
    name: &str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    #[cfg(any(test, feature = "simulation"))]
    if super::sim_context::is_simulated() {
        return work();
    }

    let (sender, result) = oneshot::channel();
    thread::Builder::new().name(name.to_owned()).spawn(move || {
        if let Err(error) = setpriority_process(None, LOWERED_NICE) {
            tracing::debug!(%error, "failed to lower the priority of a snapshot thread");
        }
        // The caller may have stopped waiting.
        drop(sender.send(work()));
    })?;

    result.await.unwrap_or_else(|_| Err(io::Error::other("the background thread panicked")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn background_work_has_low_priority_and_its_panic_is_an_error() {
        let niceness = || rustix::process::getpriority_process(None);
        let lowered = run_in_background("test", move || Ok(niceness()?)).await.unwrap();
        assert_eq!(lowered, LOWERED_NICE);
        assert_ne!(niceness().unwrap(), LOWERED_NICE, "only that thread");
        let hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(|_| {}));
        let failed = run_in_background("test", || -> io::Result<()> { panic!("injected panic") }).await;
        std::panic::set_hook(hook);
        assert!(failed.unwrap_err().to_string().contains("panicked"));
    }
}
