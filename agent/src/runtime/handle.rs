//! Handle for sending messages to the event loop. Its bounded queue applies back-pressure to callers.

use tepui_agent_core::{Agent, Input};
use tepui_proto::tepui::agent_link::{Call, Event};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};

use super::ExecutorStreams;

/// Capacity of the event loop's queue.
const QUEUE: usize = 1024;

/// A message to the event loop.
pub(crate) enum Message {
    Input(Input),
    /// An event on the master link. It is dropped unless it is from the latest attempt.
    Link {
        attempt: u64,
        news: LinkNews,
    },
    Look(Box<dyn FnOnce(&Agent) + Send>),
}

/// A call queued for the master. An executor message also holds its share of the message budget.
pub(crate) struct Outgoing {
    pub(crate) call: Call,
    pub(crate) _room: Option<OwnedSemaphorePermit>,
}

/// An event on the master link.
pub(crate) enum LinkNews {
    /// A new attempt has started. Calls go into this queue, and the first must be REGISTER or ATTACH.
    Open {
        calls: mpsc::Sender<Outgoing>,
    },
    Event(Box<Event>),
    /// The master has accepted this call and any calls batched with it.
    Taken(Box<Call>),
    /// The master rejected re-registration by ATTACH.
    AttachRefused,
    Closed,
}

/// Cloneable handle to the event loop.
#[derive(Clone)]
pub(crate) struct Handle {
    messages: mpsc::Sender<Message>,
    executors: ExecutorStreams,
}

/// The receiving ends of a handle's queues. The creator of the handle must drain them.
pub(crate) struct Queues {
    pub(crate) messages: mpsc::Receiver<Message>,
    /// IDs of executor streams that have ended.
    pub(crate) ended_streams: mpsc::UnboundedReceiver<u64>,
}

impl Handle {
    pub(crate) fn new() -> (Self, Queues) {
        let (messages, receiver) = mpsc::channel(QUEUE);
        let (executors, ended_streams) = ExecutorStreams::new();
        (Self { messages, executors }, Queues { messages: receiver, ended_streams })
    }

    /// Returns the executor event streams.
    pub(crate) fn executors(&self) -> &ExecutorStreams {
        &self.executors
    }

    /// Sends an input to the core. It is dropped if the agent is stopping.
    pub(crate) async fn input(&self, input: Input) {
        self.send(Message::Input(input)).await;
    }

    /// Sends a link event. Returns `false` if the agent is stopping.
    pub(crate) async fn link(&self, attempt: u64, news: LinkNews) -> bool {
        self.send(Message::Link { attempt, news }).await
    }

    /// Runs `look` on the core and returns its result, or `None` if the agent is stopping. It runs in the event loop
    /// and must be quick.
    pub(crate) async fn look<T: Send + 'static>(
        &self,
        look: impl FnOnce(&Agent) -> T + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = oneshot::channel();
        let message = Message::Look(Box::new(move |agent: &Agent| {
            // The caller may have stopped waiting.
            let _unheard = sender.send(look(agent));
        }));
        self.send(message).await;
        receiver.await.ok()
    }

    async fn send(&self, message: Message) -> bool {
        self.messages.send(message).await.is_ok()
    }
}
