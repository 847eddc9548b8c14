//! Subscription to the leading master's operator event stream.
//!
//! While it waits for events, the subscription also watches all masters. That way a client that only consumes events
//! learns the current master list, and can find a leader after its configured masters are gone. It also ends the stream
//! when another leader takes over. Resubscribing is left to the caller.

use futures::future::{BoxFuture, FutureExt};

use crate::event_stream::{EventStream, StreamError};
use crate::leader_call::LeaderCaller;
use crate::polling::poll_option;
use crate::v1::master::Event;

/// Event stream of one leader. The first event contains the full state.
pub struct Subscription {
    events: EventStream<Event>,
    caller: LeaderCaller,
    address: String,
    /// Completes when another master reports that it is the leader.
    successor: Option<BoxFuture<'static, String>>,
    ended: bool,
}

impl Subscription {
    pub(super) fn new(events: EventStream<Event>, caller: LeaderCaller, address: String) -> Self {
        let watcher = caller.clone();
        let leader = address.clone();
        let successor =
            async move { watcher.detector().wait_for_successor(watcher.transport(), &leader, None).await }
                .boxed();
        Subscription { events, caller, address, successor: Some(successor), ended: false }
    }

    /// Returns the `host:port` of the master.
    pub fn master(&self) -> &str {
        &self.address
    }

    /// Returns the next event, or `None` when the master closed the stream or is no longer the leader. Cancel safe. The
    /// master list is updated only while this is polled.
    ///
    /// # Errors
    /// Fails if the connection is lost or an event cannot be decoded.
    pub async fn next(&mut self) -> Result<Option<Event>, StreamError> {
        if self.ended {
            return Ok(None);
        }

        let event = tokio::select! {
            biased;
            event = self.events.next() => event,
            leader = poll_option(&mut self.successor) => {
                self.successor = None;
                tracing::debug!(former = %self.address, %leader, "the leader has changed");
                Ok(None)
            }
        };

        if !matches!(event, Ok(Some(_))) {
            self.ended = true;
            self.successor = None;
            self.caller.detector().failed(&self.address);
        }
        event
    }
}

impl std::fmt::Debug for Subscription {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Subscription").field("master", &self.address).finish_non_exhaustive()
    }
}
