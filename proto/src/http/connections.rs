//! Header and idle timeouts for server-side HTTP connections.
//!
//! Wraps a connection's stream and service to track whether it is waiting for request headers, serving a request, or
//! idle, and closes it when the matching timeout expires. This module opens no sockets and does not inspect requests;
//! the servers' accept loops supply the timer and do the rest.

use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use hyper::body::{Body, Frame, SizeHint};
use hyper::rt::{Read, ReadBufCursor, Timer, Write};
use hyper::service::Service;
use hyper::{Request, Response, Version};
use tepui_std_ext::sync::lock;

/// Connection limits and timeouts of a server.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Maximum number of open connections. Further connections are rejected.
    pub connections: usize,
    /// Timeout for receiving request headers, from their first byte or from the start of the connection.
    pub head: Duration,
    /// Timeout for an idle connection that has served a request.
    pub idle: Duration,
}

impl Bounds {
    /// Returns limits with the default timeouts. Headers are small, so 30 seconds suffices on the slowest link. The
    /// idle timeout is long because schedulers and executors may call only rarely.
    pub fn new(connections: usize) -> Self {
        Self { connections, head: Duration::from_secs(30), idle: Duration::from_secs(3_600) }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// Waiting for the first request's headers, or partway through those of a later request.
    Head,
    /// At least one request is in flight.
    Busy,
    /// Nothing has been received since the last response.
    Idle,
}

#[derive(Debug)]
struct State {
    phase: Phase,
    /// When the current phase was first observed.
    since: Option<Instant>,
    in_flight: usize,
    /// Whether the connection is HTTP/2, where incoming bytes do not necessarily start a request.
    multiplexed: bool,
}

/// Activity tracker for one connection. Clones share the same state.
#[derive(Clone, Debug)]
pub struct Watch {
    bounds: Bounds,
    state: Arc<Mutex<State>>,
}

impl Watch {
    /// Creates a tracker for a newly opened connection.
    pub fn new(bounds: Bounds) -> Self {
        let state = State { phase: Phase::Head, since: None, in_flight: 0, multiplexed: false };
        Self { bounds, state: Arc::new(Mutex::new(state)) }
    }

    /// Drives a connection to completion and returns its output, or returns `None` as soon as it times out.
    pub async fn over<F: Future>(&self, mut connection: Pin<&mut F>, timer: impl Timer) -> Option<F::Output> {
        let mut wake = timer.now() + self.bounds.head;
        let mut sleep = timer.sleep_until(wake);
        let mut expired = false;

        poll_fn(|cx| {
            if let Poll::Ready(output) = connection.as_mut().poll(cx) {
                return Poll::Ready(Some(output));
            }

            loop {
                let Some(at) = self.next_deadline(timer.now()) else { return Poll::Ready(None) };
                // An early wake-up is cheaper than resetting the timer on every request.
                if at < wake || expired {
                    wake = at;
                    expired = false;
                    timer.reset(&mut sleep, at);
                }

                ready!(sleep.as_mut().poll(cx));
                expired = true;
            }
        })
        .await
    }

    /// Returns the time of the next check, or `None` if the connection has timed out. Call it after every poll of the
    /// connection, and at the time that it returned.
    fn next_deadline(&self, now: Instant) -> Option<Instant> {
        let mut state = self.state();
        let since = *state.since.get_or_insert(now);
        let deadline = match state.phase {
            Phase::Head => since + self.bounds.head,
            Phase::Idle => since + self.bounds.idle,
            Phase::Busy => return Some(now + self.bounds.idle),
        };
        (deadline > now).then_some(deadline)
    }

    /// Wraps `stream` so that its reads are tracked.
    pub fn stream<T>(&self, stream: T) -> Watched<T> {
        Watched { inner: stream, watch: self.clone() }
    }

    /// Wraps `service` so that its requests are tracked until their responses are sent.
    pub fn service<S>(&self, service: S) -> WatchedService<S> {
        WatchedService { inner: service, watch: self.clone() }
    }

    fn on_bytes(&self) {
        let mut state = self.state();
        if state.phase == Phase::Idle && !state.multiplexed {
            state.enter(Phase::Head);
        }
    }

    fn on_request(&self, version: Version) -> InFlight {
        let mut state = self.state();
        state.in_flight += 1;
        state.multiplexed |= version == Version::HTTP_2;
        state.enter(Phase::Busy);
        InFlight { watch: self.clone() }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // No code panics while holding the lock, and every update leaves the state consistent.
        lock(&self.state)
    }
}

impl State {
    fn enter(&mut self, phase: Phase) {
        self.phase = phase;
        self.since = None;
    }
}

/// Guard for a request whose response has not been fully sent.
#[derive(Debug)]
struct InFlight {
    watch: Watch,
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.watch.state();
        state.in_flight = state.in_flight.saturating_sub(1);
        if state.in_flight == 0 {
            state.enter(Phase::Idle);
        }
    }
}

/// A stream whose reads are tracked.
#[derive(Debug)]
pub struct Watched<T> {
    inner: T,
    watch: Watch,
}

impl<T: Read + Unpin> Read for Watched<T> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: ReadBufCursor<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.inner).poll_read(cx, buf))?;
        // This may also be EOF, after which the state is irrelevant.
        self.watch.on_bytes();
        Poll::Ready(Ok(()))
    }
}

impl<T: Write + Unpin> Write for Watched<T> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bufs)
    }
}

/// A service whose requests are tracked.
#[derive(Clone, Debug)]
pub struct WatchedService<S> {
    inner: S,
    watch: Watch,
}

impl<S, R, B> Service<Request<R>> for WatchedService<S>
where
    S: Service<Request<R>, Response = Response<B>>,
    S::Future: Send + 'static,
    B: 'static,
    S::Error: 'static,
{
    type Response = Response<WatchedBody<B>>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Self::Error>> + Send>>;

    fn call(&self, request: Request<R>) -> Self::Future {
        let in_flight = self.watch.on_request(request.version());
        let pending = self.inner.call(request);
        Box::pin(async move {
            let response = pending.await?;
            Ok(response.map(|inner| WatchedBody { inner, _in_flight: in_flight }))
        })
    }
}

/// A response body. Dropping it marks the request as complete.
#[derive(Debug)]
pub struct WatchedBody<B> {
    inner: B,
    _in_flight: InFlight,
}

impl<B: Body + Unpin> Body for WatchedBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Pin::new(&mut self.inner).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn watch() -> (Watch, Instant) {
        (Watch::new(Bounds { connections: 1, head: 3 * SECOND, idle: 100 * SECOND }), Instant::now())
    }

    #[test]
    fn header_and_idle_timeouts_apply_separately() {
        let (watch, start) = watch();
        let at = |seconds: u32| start + seconds * SECOND;
        assert_eq!(watch.next_deadline(at(0)), Some(at(3)), "the header timeout starts on connect");
        watch.on_bytes();
        assert_eq!(watch.next_deadline(at(2)), Some(at(3)), "partial headers do not extend the timeout");
        let request = watch.on_request(Version::HTTP_11);
        for seconds in [2, 5, 5_000] {
            watch.on_bytes();
            assert!(watch.next_deadline(at(seconds)).is_some(), "a request in flight does not time out");
        }
        drop(request);
        assert_eq!(watch.next_deadline(at(6_000)), Some(at(6_100)));
        assert_eq!(watch.next_deadline(at(6_099)), Some(at(6_100)));
        watch.on_bytes();
        assert_eq!(watch.next_deadline(at(6_099)), Some(at(6_102)), "the next request has started");
        watch.on_bytes();
        assert_eq!(watch.next_deadline(at(6_101)), Some(at(6_102)));
        assert_eq!(watch.next_deadline(at(6_102)), None);
        drop(watch.on_request(Version::HTTP_11));
        assert_eq!(watch.next_deadline(at(6_103)), Some(at(6_203)));
        assert_eq!(watch.next_deadline(at(6_203)), None, "idle for too long");
    }

    #[test]
    fn an_http2_connection_is_idle_when_all_requests_are_complete() {
        let (watch, start) = watch();
        let (first, second) = (watch.on_request(Version::HTTP_2), watch.on_request(Version::HTTP_2));
        drop(first);
        assert!(watch.next_deadline(start + 5_000 * SECOND).is_some());
        drop(second);
        let idle = start + 5_000 * SECOND;
        assert_eq!(watch.next_deadline(idle), Some(idle + 100 * SECOND));
        // A ping or a window update does not start a request.
        watch.on_bytes();
        assert_eq!(watch.next_deadline(idle + 50 * SECOND), Some(idle + 100 * SECOND));
        assert_eq!(watch.next_deadline(idle + 100 * SECOND), None);
    }
}
