//! Connection to one executor: forwards frames in both directions until either side closes or times out.
//!
//! Long before that timeout, an executor that misses its pings is marked silent. Pings are counted, not timed, so that
//! a stall of the driver is not blamed on its executors. An executor without work is pinged less often, as long as it
//! responds.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use tepui_proto::release::Release;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{Notify, mpsc};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::{debug, info};

use super::{ConnectedExecutors, ConnectionId, OUTBOX_CAPACITY, PoolEvent};
use crate::runtime::wire::{FromExecutor, IDLE_TIMEOUT, PING_INTERVAL, ToExecutor, read_frame, write_frame};

const PINGS_PER_SUSPICION_TIMEOUT: u32 = 5;
/// An executor is idle once it has been sent nothing but pings for this long.
const IDLE_DELAY: Duration = Duration::from_secs(2);

/// The pings since the executor's last message.
#[derive(Default)]
struct MissedPings {
    count: AtomicU32,
    cleared: Notify,
}

impl MissedPings {
    fn clear(&self) {
        if self.count.swap(0, Ordering::Relaxed) > 0 {
            self.cleared.notify_one();
        }
    }
}

/// Decides when the next ping is due.
struct PingSchedule {
    /// `None` before the first ping.
    pinged_at: Option<Instant>,
    /// When the last frame other than a ping was sent, or the connection was opened.
    worked_at: Instant,
}

impl PingSchedule {
    fn is_idle(&self) -> bool {
        self.pinged_at.is_some_and(|at| at >= self.worked_at + IDLE_DELAY)
    }

    fn find_next(&self, missed: u32, suspicion_timeout: Option<Duration>) -> Instant {
        let Some(pinged_at) = self.pinged_at else { return self.worked_at };
        match suspicion_timeout {
            Some(limit) if missed > 0 || !self.is_idle() => {
                pinged_at + PING_INTERVAL.min(limit / PINGS_PER_SUSPICION_TIMEOUT)
            }
            _ => pinged_at + PING_INTERVAL,
        }
    }
}

/// An executor that has completed the handshake.
pub(super) struct AdmittedExecutor<S> {
    pub(super) executor: String,
    pub(super) capacity: u32,
    pub(super) release: Option<Release>,
    pub(super) stream: S,
}

impl<S: AsyncRead + AsyncWrite> AdmittedExecutor<S> {
    /// Keeps the executor in the pool until its connection ends.
    pub(super) async fn serve(
        self,
        id: ConnectionId,
        connected: ConnectedExecutors,
        events: mpsc::Sender<PoolEvent>,
    ) {
        let Self { executor, capacity, release, stream } = self;
        let (outbox, frames) = mpsc::channel(OUTBOX_CAPACITY);
        connected.join(id, &executor, outbox.clone());
        connected.set_release(id, release);

        let joined = PoolEvent::Joined { connection: id, executor: executor.clone(), capacity, outbox };
        let reason = if events.send(joined).await.is_ok() {
            let (reader, writer) = tokio::io::split(stream);
            let missed_pings = MissedPings::default();
            // Reading and writing are separate futures, so that a send never cancels a partly read frame.
            tokio::select! {
                reason = receive(id, reader, events.clone(), &missed_pings, &connected) => reason,
                reason = send(id, writer, frames, &missed_pings, &connected) => reason,
            }
        } else {
            "the driver is shutting down".to_owned()
        };

        connected.leave(id);
        info!(executor, reason, "executor disconnected");
        if events.send(PoolEvent::Left { connection: id }).await.is_err() {
            debug!(executor, "the engine has stopped; dropping the disconnect event");
        }
    }
}

async fn receive(
    id: ConnectionId,
    mut reader: impl AsyncRead + Unpin,
    events: mpsc::Sender<PoolEvent>,
    missed_pings: &MissedPings,
    connected: &ConnectedExecutors,
) -> String {
    loop {
        let message: FromExecutor = match timeout(IDLE_TIMEOUT, read_frame(&mut reader)).await {
            Err(_) => return format!("no message for {IDLE_TIMEOUT:?}"),
            Ok(Err(error)) => return error.to_string(),
            Ok(Ok(message)) => message,
        };
        missed_pings.clear();
        connected.set_missed_pings(id, 0);
        if let Some(attempt) = message.find_attempt() {
            connected.set_failed(
                id,
                matches!(
                    message,
                    FromExecutor::Failed { .. }
                        | FromExecutor::PythonFailed { .. }
                        | FromExecutor::Stalled { .. }
                ),
            );
            connected.end_attempt(id, attempt);
        }

        let event = match message {
            FromExecutor::Pong { advancing } => {
                connected.set_advancing(id, advancing);
                connected.set_store_delay(id, None);
                continue;
            }
            FromExecutor::Waiting { delay } => {
                connected.set_store_delay(id, Some(delay));
                continue;
            }
            FromExecutor::Keys { attempt, keys } => {
                match keys.read(&mut reader, || missed_pings.clear()).await {
                    Ok(keys) => PoolEvent::Keys { connection: id, attempt, keys },
                    Err(error) => return error.to_string(),
                }
            }
            FromExecutor::Done { done } => PoolEvent::Done { connection: id, result: Box::new(done) },
            FromExecutor::Failed { attempt, failure } => {
                PoolEvent::Failed { connection: id, attempt, failure }
            }
            FromExecutor::PythonFailed { attempt, failure } => {
                PoolEvent::PythonFailed { connection: id, attempt, failure }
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
    mut writer: impl AsyncWrite + Unpin,
    mut frames: mpsc::Receiver<ToExecutor>,
    missed_pings: &MissedPings,
    connected: &ConnectedExecutors,
) -> String {
    let mut schedule = PingSchedule { pinged_at: None, worked_at: Instant::now() };
    loop {
        let suspicion_timeout = *connected.suspicion_timeout.borrow();
        let ping_at = schedule.find_next(missed_pings.count.load(Ordering::Relaxed), suspicion_timeout);

        let frame = tokio::select! {
            frame = frames.recv() => match frame {
                Some(frame) => {
                    schedule.worked_at = Instant::now();
                    frame
                }
                None => return "the driver is shutting down".to_owned(),
            },
            // A silent executor stays marked until the next ping, which must not be postponed.
            () = missed_pings.cleared.notified(), if schedule.is_idle() && !connected.is_silent(id) => continue,
            () = sleep_until(ping_at) => {
                let missed = missed_pings.count.fetch_add(1, Ordering::Relaxed);
                connected.set_missed_pings(id, missed);
                connected.set_silent(id, missed >= PINGS_PER_SUSPICION_TIMEOUT);
                schedule.pinged_at = Some(Instant::now());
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_idle_executor_that_responds_is_pinged_slowly() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let limit = Some(Duration::from_secs(1));

        for (pinged_ms, worked_ms, missed, suspicion_timeout, expected_ms) in [
            (None, 0, 0, limit, 0),
            (Some(1_900), 0, 0, limit, 2_100),
            (Some(2_000), 0, 0, limit, 3_000),
            (Some(2_000), 0, 1, limit, 2_200),
            (Some(2_000), 2_700, 0, limit, 2_200),
            (Some(100), 0, 1, None, 1_100),
            (Some(100), 0, 1, Some(Duration::from_secs(60)), 1_100),
        ] {
            let schedule = PingSchedule { pinged_at: pinged_ms.map(at), worked_at: at(worked_ms) };
            assert_eq!(schedule.find_next(missed, suspicion_timeout), at(expected_ms), "{expected_ms}");
        }
    }
}
