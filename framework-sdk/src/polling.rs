//! Helpers for optional branches of a driver's `select!` loop. An absent branch is never ready.

use futures::future::BoxFuture;
use tepui_proto::wire::WireMessage;
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::event_stream::{EventStream, StreamError};

pub(crate) async fn poll_option<T>(future: &mut Option<BoxFuture<'static, T>>) -> T {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

pub(crate) async fn next_event<M: WireMessage>(
    stream: Option<&mut EventStream<M>>,
) -> Result<Option<M>, StreamError> {
    match stream {
        Some(stream) => stream.next().await,
        None => std::future::pending().await,
    }
}

/// Waits for free capacity in the channel. Returns false if the receiver has been dropped.
pub(crate) async fn wait_for_capacity<T>(sender: &mpsc::Sender<T>) -> bool {
    sender.reserve().await.is_ok()
}

pub(crate) async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
