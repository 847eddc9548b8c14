//! The runtime on which a slot's thread runs its network clients.
//!
//! A slot cannot be cancelled, so it may outlive the runtime of its process. The timers of that runtime would then
//! panic.

use tokio::runtime::{Builder, Handle, Runtime};

use super::KafkaFault;

/// A runtime with one thread, which keeps connections alive between two reads.
pub(crate) struct ClientRuntime {
    /// `None` only while this is dropped.
    runtime: Option<Runtime>,
    handle: Handle,
}

impl ClientRuntime {
    pub(crate) fn start() -> Result<Self, KafkaFault> {
        let runtime = Builder::new_multi_thread().worker_threads(1).thread_name("kafka").enable_all().build();
        let runtime = runtime.map_err(|error| {
            KafkaFault::transient(format!("failed to start the client's thread: {error}"))
        })?;
        Ok(Self { handle: runtime.handle().clone(), runtime: Some(runtime) })
    }

    /// Runs `future` on this thread, which must be allowed to block.
    pub(crate) fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.handle.block_on(future)
    }
}

impl Drop for ClientRuntime {
    fn drop(&mut self) {
        // The owner may be dropped by a task, which must not block.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
