//! Connection to one executor: forwards frames in both directions until either side closes or times out.
//!
//! Long before that timeout, an executor that misses its pings is marked silent. Pings are counted, not timed, so that
//! a stall of the driver is not blamed on its executors.

use std::sync::atomic::{AtomicU32, Ordering};

use tepui_tls::MaybeTls;
use tokio::io::{ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

use super::{ConnectedExecutors, ConnectionId, PoolEvent};
use crate::runtime::wire::{FromExecutor, IDLE_TIMEOUT, PING_INTERVAL, ToExecutor, read_frame, write_frame};

const PINGS_PER_SUSPICION_TIMEOUT: u32 = 5;

pub(super) struct Connection {
    id: ConnectionId,
    stream: MaybeTls,
    frames: mpsc::Receiver<ToExecutor>,
    events: mpsc::Sender<PoolEvent>,
    connected: ConnectedExecutors,
}

impl Connection {
    pub(super) fn new(
        id: ConnectionId,
        stream: MaybeTls,
        frames: mpsc::Receiver<ToExecutor>,
        events: mpsc::Sender<PoolEvent>,
        connected: ConnectedExecutors,
    ) -> Self {
        Self { id, stream, frames, events, connected }
    }

    /// Runs until the connection ends, and returns the reason.
    pub(super) async fn run(self) -> String {
        let (reader, writer) = tokio::io::split(self.stream);
        let missed_pings = AtomicU32::new(0);
        // Reading and writing are separate futures, so that a send never cancels a partly read frame.
        tokio::select! {
            reason = receive(self.id, reader, self.events, &missed_pings, &self.connected) => reason,
            reason = send(self.id, writer, self.frames, &missed_pings, &self.connected) => reason,
        }
    }
}

async fn receive(
    id: ConnectionId,
    mut reader: ReadHalf<MaybeTls>,
    events: mpsc::Sender<PoolEvent>,
    missed_pings: &AtomicU32,
    connected: &ConnectedExecutors,
) -> String {
    loop {
        let message = match timeout(IDLE_TIMEOUT, read_frame(&mut reader)).await {
            Err(_) => return format!("no message for {IDLE_TIMEOUT:?}"),
            Ok(Err(error)) => return error.to_string(),
            Ok(Ok(message)) => message,
        };
        missed_pings.store(0, Ordering::Relaxed);

        let event = match message {
            FromExecutor::Pong => {
                connected.set_store_delay(id, None);
                continue;
            }
            FromExecutor::Waiting { delay } => {
                connected.set_store_delay(id, Some(delay));
                continue;
            }
            FromExecutor::Keys { attempt, keys } => {
                match keys.read(&mut reader, || missed_pings.store(0, Ordering::Relaxed)).await {
                    Ok(keys) => PoolEvent::Keys { connection: id, attempt, keys },
                    Err(error) => return error.to_string(),
                }
            }
            FromExecutor::Done { done } => PoolEvent::Done { connection: id, result: Box::new(done) },
            FromExecutor::Failed { attempt, failure } => {
                PoolEvent::Failed { connection: id, attempt, failure }
            }
            FromExecutor::Stalled { attempt, reason } => {
                PoolEvent::Stalled { connection: id, attempt, reason }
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

async fn send(
    id: ConnectionId,
    mut writer: WriteHalf<MaybeTls>,
    mut frames: mpsc::Receiver<ToExecutor>,
    missed_pings: &AtomicU32,
    connected: &ConnectedExecutors,
) -> String {
    let mut ping_at = Instant::now();
    loop {
        let frame = tokio::select! {
            frame = frames.recv() => match frame {
                Some(frame) => frame,
                None => return "the driver is shutting down".to_owned(),
            },
            () = sleep_until(ping_at) => {
                let missed = missed_pings.fetch_add(1, Ordering::Relaxed);
                connected.set_silent(id, missed >= PINGS_PER_SUSPICION_TIMEOUT);

                let suspicion_timeout = *connected.suspicion_timeout.borrow();
                let interval = suspicion_timeout.map_or(PING_INTERVAL, |limit| limit / PINGS_PER_SUSPICION_TIMEOUT);
                ping_at = Instant::now() + interval.min(PING_INTERVAL);
                ToExecutor::Ping
            }
        };

        if let Err(error) = write_frame(&mut writer, &frame).await {
            return error.to_string();
        }
        if let ToExecutor::Duplicates { duplicates, .. } = &frame
            && let Err(error) = duplicates.write(&mut writer).await
        {
            return error.to_string();
        }
        if let ToExecutor::Stop { reason, .. } = frame {
            return reason;
        }
    }
}
