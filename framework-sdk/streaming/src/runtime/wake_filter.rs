//! Wake filter: polls a branch of `select!` only if that branch was woken.
//!
//! A driver is one task with dozens of mostly idle branches, and `select!` polls them all for every event. They borrow
//! from each other, so they cannot be tasks of their own.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::task::AtomicWaker;

/// A future with a waker of its own.
pub(super) struct WakeFilter<F> {
    future: Pin<Box<F>>,
    signal: Arc<WakeSignal>,
}

struct WakeSignal {
    is_woken: AtomicBool,
    task: AtomicWaker,
}

impl<F> WakeFilter<F> {
    pub(super) fn new(future: F) -> Self {
        let signal = WakeSignal { is_woken: AtomicBool::new(true), task: AtomicWaker::new() };
        Self { future: Box::pin(future), signal: Arc::new(signal) }
    }
}

impl<F: Future> Future for WakeFilter<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        // This comes first, so that a wake-up after the check reaches the task.
        self.signal.task.register(context.waker());
        if !self.signal.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }

        let waker = Waker::from(Arc::clone(&self.signal));
        self.future.as_mut().poll(&mut Context::from_waker(&waker))
    }
}

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.task.wake();
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::time::Duration;

    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_branch_is_polled_only_for_its_own_events() {
        let mut polls = 0;
        let mut timer = Box::pin(sleep(Duration::from_secs(60)));
        let idle = WakeFilter::new(poll_fn(|context| {
            polls += 1;
            timer.as_mut().poll(context)
        }));
        let busy = WakeFilter::new(async {
            for _ in 0..10 {
                tokio::task::yield_now().await;
            }
        });

        futures::future::join(idle, busy).await;
        assert_eq!(polls, 2);
    }
}
