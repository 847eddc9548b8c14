//! Connection to one executor: forwards frames in both directions until either side closes or times out.

use tepui_tls::MaybeTls;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{interval, timeout};

use super::{ConnectionId, PoolEvent};
use crate::wire::{FromExecutor, IDLE_TIMEOUT, PING_INTERVAL, ToExecutor, read_frame, write_frame};

pub(super) struct Connection {
    id: ConnectionId,
    stream: MaybeTls,
    frames: mpsc::Receiver<ToExecutor>,
    events: mpsc::Sender<PoolEvent>,
}

impl Connection {
    pub(super) fn new(
        id: ConnectionId,
        stream: MaybeTls,
        frames: mpsc::Receiver<ToExecutor>,
        events: mpsc::Sender<PoolEvent>,
    ) -> Self {
        Self { id, stream, frames, events }
    }

    /// Runs until the connection ends, and returns the reason.
    pub(super) async fn run(self) -> String {
        let (reader, writer) = tokio::io::split(self.stream);
        // Reading and writing are separate futures, so that a send never cancels a partly read frame.
        tokio::select! {
            reason = receive(self.id, reader, self.events) => reason,
            reason = send(writer, self.frames) => reason,
        }
    }
}

async fn receive(
    id: ConnectionId,
    mut reader: ReadHalf<MaybeTls>,
    events: mpsc::Sender<PoolEvent>,
) -> String {
    loop {
        let message = match timeout(IDLE_TIMEOUT, read_frame(&mut reader)).await {
            Err(_) => return format!("no message for {IDLE_TIMEOUT:?}"),
            Ok(Err(error)) => return error.to_string(),
            Ok(Ok(message)) => message,
        };
        let event = match message {
            FromExecutor::Pong => continue,
            FromExecutor::Done { done } => PoolEvent::Done { connection: id, result: Box::new(done) },
            FromExecutor::Failed { attempt, failure } => {
                PoolEvent::Failed { connection: id, attempt, failure }
            }
            FromExecutor::Hello { .. } | FromExecutor::Proof { .. } => {
                return "unexpected second handshake".to_owned();
            }
        };
        if events.send(event).await.is_err() {
            return "the driver is shutting down".to_owned();
        }
    }
}

async fn send(mut writer: WriteHalf<MaybeTls>, mut frames: mpsc::Receiver<ToExecutor>) -> String {
    let mut pings = interval(PING_INTERVAL);
    loop {
        let frame = tokio::select! {
            frame = frames.recv() => match frame {
                Some(frame) => frame,
                None => return "the driver is shutting down".to_owned(),
            },
            _ = pings.tick() => ToExecutor::Ping,
        };
        if let Err(error) = write_frame(&mut writer, &frame).await {
            return error.to_string();
        }
        if let ToExecutor::Stop { reason, .. } = frame {
            return reason;
        }
    }
}
