//! The framework's event receiver, with automatic acknowledgement of status updates.
//!
//! An update is acknowledged when the framework requests the next event. A framework that crashes before that receives
//! the update again.

use tokio::sync::mpsc;

use super::event::Event;
use super::session::Command;

/// Receiver of a driver's events, in order.
#[derive(Debug)]
pub struct Events {
    events: mpsc::Receiver<Event>,
    commands: mpsc::Sender<Command>,
    manual: bool,
    /// Pending acknowledgement of the update that the framework is processing.
    pending_ack: Option<Command>,
}

impl Events {
    pub(super) fn new(events: mpsc::Receiver<Event>, commands: mpsc::Sender<Command>, manual: bool) -> Self {
        Events { events, commands, manual, pending_ack: None }
    }

    /// Returns the next event, or `None` when the driver has stopped. Acknowledges the previously returned update, if
    /// any. Cancel safe.
    pub async fn next(&mut self) -> Option<Event> {
        if self.pending_ack.is_some() {
            // Reserve first: dropping this future while it waits must not lose the acknowledgement.
            if let Ok(permit) = self.commands.reserve().await
                && let Some(command) = self.pending_ack.take()
            {
                permit.send(command);
            }
            self.pending_ack = None;
        }

        let event = self.events.recv().await?;
        if !self.manual
            && let Event::Update(status) = &event
        {
            self.pending_ack = Command::acknowledge(status);
        }
        Some(event)
    }
}
