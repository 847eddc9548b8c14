//! Scheduler driver: the I/O loop of a framework's subscription.
//!
//! It holds the event stream, the requests in flight and the clock, and performs the actions that its `Session`
//! decides. Everything runs inside [`Driver::run`], so dropping that future closes the subscription and leaves nothing
//! running.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{FuturesUnordered, StreamExt};
use tepui_proto::MediaType;
use thiserror::Error;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::builder::DriverBuilder;
use super::event::Event;
use super::link::{Link, OpenResult, SentCalls};
use super::session::{Action, Command, Input, Session};
use crate::event_stream::EventStream;
use crate::master_detector::MasterDetector;
use crate::polling::{next_event, poll_option, sleep_until, wait_for_capacity};
use crate::transport::Transport;
use crate::v1;
use crate::v1::scheduler::Event as WireEvent;

/// Maximum events buffered for a slow framework in addition to its channel. At this limit the stream is not read
/// (back-pressure).
const MAX_BUFFERED_EVENTS: usize = 64;

/// The master permanently ended this framework's subscription.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("the master rejected this framework: {0}")]
pub struct DriverError(pub String);

/// A [`DriverError`] with its HTTP status.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
#[error("{error}")]
#[non_exhaustive]
pub struct SubscriptionError {
    /// The master's message.
    pub error: DriverError,
    /// The status with which SUBSCRIBE was refused, or `None` if the driver stopped for another reason.
    pub status: Option<u16>,
}

impl SubscriptionError {
    /// Combines an error and its status.
    pub fn new(error: DriverError, status: Option<u16>) -> Self {
        Self { error, status }
    }
}

/// A framework's connection to the current leading master.
pub struct Driver {
    session: Session,
    link: Link,
    commands: mpsc::Receiver<Command>,
    events: mpsc::Sender<Event>,
    started_at: Instant,
    /// The master's address and the open stream.
    stream: Option<(String, Box<EventStream<WireEvent>>)>,
    opening: Option<BoxFuture<'static, OpenResult>>,
    /// Completes when the connected master has been replaced as leader.
    successor: Option<BoxFuture<'static, String>>,
    /// Maximum calls per request, as reported by the connected master. 0 is treated as 1.
    max_batch_calls: Arc<AtomicUsize>,
    calls: FuturesUnordered<BoxFuture<'static, SentCalls>>,
    outbox: VecDeque<Event>,
    /// Whether the framework has dropped its handles or its event receiver. No more events or commands are exchanged.
    abandoned: bool,
    result: Option<Result<(), String>>,
    /// The HTTP status with which SUBSCRIBE was refused.
    rejected_with: Option<u16>,
}

impl Driver {
    /// Returns a builder for a driver.
    pub fn builder(framework: v1::FrameworkInfo) -> DriverBuilder {
        DriverBuilder::new(framework)
    }

    pub(super) fn new(
        session: Session,
        transport: Transport,
        detector: MasterDetector,
        media_type: MediaType,
        driver_token: Option<String>,
        commands: mpsc::Receiver<Command>,
        events: mpsc::Sender<Event>,
    ) -> Self {
        Driver {
            session,
            link: Link { transport, detector, media_type, driver_token },
            commands,
            events,
            started_at: Instant::now(),
            stream: None,
            opening: None,
            successor: None,
            max_batch_calls: Arc::default(),
            calls: FuturesUnordered::new(),
            outbox: VecDeque::new(),
            abandoned: false,
            result: None,
            rejected_with: None,
        }
    }

    /// Subscribes and keeps the subscription alive until the framework tears down, stops or drops its channels, or the
    /// master rejects it.
    pub async fn run(mut self) -> Result<(), DriverError> {
        self.drive().await
    }

    /// Like [`Self::run`], for callers that tell errors apart, such as missing credentials.
    pub async fn run_with_status(mut self) -> Result<(), SubscriptionError> {
        let result = self.drive().await;
        result.map_err(|error| SubscriptionError::new(error, self.rejected_with))
    }

    async fn drive(&mut self) -> Result<(), DriverError> {
        self.handle(Input::Tick);
        while self.result.is_none() {
            self.step().await;
        }

        for event in std::mem::take(&mut self.outbox) {
            // The framework may have dropped its receiver.
            if self.events.send(event).await.is_err() {
                break;
            }
        }
        self.result.take().unwrap_or(Ok(())).map_err(DriverError)
    }

    async fn step(&mut self) {
        let is_reading = self.outbox.len() < MAX_BUFFERED_EVENTS;
        let wants_commands = self.session.wants_commands();
        let wake_at = self.session.wake_at_ms().map(|at_ms| self.started_at + Duration::from_millis(at_ms));

        tokio::select! {
            opened = poll_option(&mut self.opening) => {
                self.opening = None;
                self.on_opened(opened);
            }
            leader = poll_option(&mut self.successor) => {
                self.successor = None;
                self.handle(Input::StreamEnded { reason: format!("{leader} is the new leader") });
            }
            event = next_event(self.stream.as_mut().map(|(_, stream)| &mut **stream)), if is_reading => {
                let input = match event {
                    Ok(Some(event)) => Input::Event(Box::new(event)),
                    Ok(None) => Input::StreamEnded { reason: "the master closed the stream".to_owned() },
                    Err(error) => Input::StreamEnded { reason: error.to_string() },
                };
                self.handle(input);
            }
            Some(SentCalls { answers, classes }) = self.calls.next(), if !self.calls.is_empty() => {
                self.session.set_error_classes(classes);
                self.handle(Input::Answered { answers });
            }
            command = self.commands.recv(), if wants_commands && !self.abandoned => match command {
                Some(command) => self.handle(Input::Command(command)),
                None => self.abandon(),
            },
            () = self.events.closed(), if !self.abandoned => self.abandon(),
            true = wait_for_capacity(&self.events), if !self.outbox.is_empty() => self.flush_events(),
            () = sleep_until(wake_at), if is_reading => self.handle(Input::Tick),
        }
    }

    fn on_opened(&mut self, opened: OpenResult) {
        match opened {
            OpenResult::Stream { address, stream_id, stream } => {
                self.link.detector.confirmed(&address);
                info!(master = %address, "subscription opened");

                self.max_batch_calls = Arc::default();
                let link = self.link.clone();
                let leader = address.clone();
                let max_batch_calls = self.max_batch_calls.clone();
                self.successor =
                    Some(async move { link.wait_for_successor(&leader, &max_batch_calls).await }.boxed());

                self.stream = Some((address, stream));
                self.handle(Input::Opened { stream_id });
            }
            OpenResult::Rejected { reason, status } => {
                debug!(%reason, "failed to subscribe");
                self.rejected_with = Some(status);
                self.handle(Input::OpenFailed { reason, fatal: true });
            }
            OpenResult::Failed { reason, fatal } => {
                debug!(%reason, "failed to subscribe");
                self.handle(Input::OpenFailed { reason, fatal });
            }
        }
    }

    fn abandon(&mut self) {
        self.abandoned = true;
        self.outbox.clear();
        // Commands that the framework has already queued are still executed.
        while let Ok(command) = self.commands.try_recv() {
            self.handle(Input::Command(command));
        }
        self.handle(Input::Command(Command::Abandon));
    }

    fn flush_events(&mut self) {
        let was_full = self.outbox.len() >= MAX_BUFFERED_EVENTS;
        while let Some(event) = self.outbox.pop_front() {
            if let Err(mpsc::error::TrySendError::Full(event)) = self.events.try_send(event) {
                self.outbox.push_front(event);
                break;
            }
        }

        if was_full && self.outbox.len() < MAX_BUFFERED_EVENTS {
            let now_ms = self.now_ms();
            self.session.reset_heartbeat_timer(now_ms);
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn handle(&mut self, input: Input) {
        let now_ms = self.now_ms();
        self.session.set_max_batch_calls(self.max_batch_calls.load(Ordering::Relaxed));
        for action in self.session.handle(now_ms, input) {
            self.perform(action);
        }
    }

    fn perform(&mut self, action: Action) {
        match action {
            Action::Open { call } => {
                let link = self.link.clone();
                self.opening = Some(async move { link.open(&call).await }.boxed());
            }
            Action::Close => {
                self.successor = None;
                if let Some((address, _)) = self.stream.take() {
                    self.link.detector.failed(&address);
                }
            }
            Action::Send { stream_id, calls } => {
                // The session sends only while its stream is open.
                let Some(address) = self.stream.as_ref().map(|(address, _)| address.clone()) else { return };
                let link = self.link.clone();
                self.calls.push(async move { link.send(&address, &stream_id, calls).await }.boxed());
            }
            Action::Deliver(event) => {
                match &event {
                    // On teardown the master closes the stream, possibly before it responds.
                    Event::Disconnected { reason } if self.session.is_leaving() => {
                        debug!(%reason, "subscription closed");
                    }
                    Event::Disconnected { reason } => warn!(%reason, "subscription lost"),
                    Event::CallFailed(failed) => debug!(?failed, "call failed or its outcome is unknown"),
                    _ => {}
                }

                if !self.abandoned {
                    self.outbox.push_back(event);
                }
            }
            Action::End(result) => self.result = Some(result),
        }
    }
}
