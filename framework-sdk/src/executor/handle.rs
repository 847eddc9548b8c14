//! The executor's two ends of a driver: [`Handle`] sends status updates and messages, [`Events`] receives events.
//!
//! A `Handle` method returns once its command is queued; the driver then retries updates until they are acknowledged.
//! Methods wait while too many updates are unacknowledged (back-pressure).

use bytes::Bytes;
use thiserror::Error;
use tokio::sync::mpsc;

use super::event::Event;
use super::session::Command;
use crate::v1;

/// The driver has stopped and accepts no more commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("the executor driver has stopped")]
pub struct DriverGone;

/// Cheaply cloneable handle for sending commands to a driver.
#[derive(Debug, Clone)]
pub struct Handle {
    commands: mpsc::Sender<Command>,
}

impl Handle {
    pub(super) fn new(commands: mpsc::Sender<Command>) -> Self {
        Handle { commands }
    }

    /// Sends a status update that has only a task ID and a state.
    ///
    /// # Errors
    /// Fails if the driver has stopped.
    pub async fn report(&self, task_id: Option<v1::TaskId>, state: v1::TaskState) -> Result<(), DriverGone> {
        self.update(v1::TaskStatus { task_id, state: Some(state as i32), ..Default::default() }).await
    }

    /// Sends a status update. The UUID, source and executor ID are filled in, and the timestamp if it is missing.
    ///
    /// # Errors
    /// Fails if the driver has stopped.
    pub async fn update(&self, status: v1::TaskStatus) -> Result<(), DriverGone> {
        let uuid = rand::random::<[u8; 16]>();
        let status = v1::TaskStatus { uuid: Some(Bytes::copy_from_slice(&uuid)), ..status };
        self.send(Command::Update(Box::new(status))).await
    }

    /// Sends a best-effort message to the scheduler. Messages are dropped while the agent is disconnected.
    ///
    /// # Errors
    /// Fails if the driver has stopped.
    pub async fn message(&self, data: Bytes) -> Result<(), DriverGone> {
        self.send(Command::Message(data)).await
    }

    /// Stops the driver once all updates are acknowledged, or after five seconds. If the agent is disconnected, the
    /// driver waits for it until the recovery timeout, and the five seconds start when it is back.
    ///
    /// # Errors
    /// Fails if the driver has already stopped.
    pub async fn stop(&self) -> Result<(), DriverGone> {
        self.send(Command::Stop).await
    }

    async fn send(&self, command: Command) -> Result<(), DriverGone> {
        self.commands.send(command).await.map_err(|_| DriverGone)
    }
}

/// Receiver of a driver's events, in order.
#[derive(Debug)]
pub struct Events {
    events: mpsc::Receiver<Event>,
}

impl Events {
    pub(super) fn new(events: mpsc::Receiver<Event>) -> Self {
        Events { events }
    }

    /// Returns the next event, or `None` when the driver has stopped. Cancel safe.
    pub async fn next(&mut self) -> Option<Event> {
        self.events.recv().await
    }
}
