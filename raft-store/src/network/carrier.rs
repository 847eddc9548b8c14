//! Peer transport: a trait that sends a request (headers and bytes) and returns the response, and its HTTP/2
//! implementation.
//!
//! The transport does not interpret message bodies.

use std::io;
use std::time::Duration;

use axum::http::{HeaderMap, Response};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;

use super::client::client_builder;
use crate::config::Timing;

const WINDOW: u32 = 4 << 20;

/// Traffic class of a request. Requests in different lanes never block each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    Entries,
    Control,
    Snapshots,
}

/// An outgoing peer request.
pub(crate) struct Letter {
    pub(crate) lane: Lane,
    /// `host:port` of the peer's listener.
    pub(crate) to: String,
    pub(crate) path: &'static str,
    pub(crate) headers: HeaderMap,
    pub(crate) content: Content,
    /// Timeout for the whole response; `None` waits forever.
    pub(crate) deadline: Option<Duration>,
}

pub(crate) enum Content {
    Whole(Vec<u8>),
    Pieces(BoxStream<'static, io::Result<Bytes>>),
}

/// Transport error: no response was received.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Undelivered {
    /// The request was definitely not delivered.
    #[error("not reachable: {0}")]
    Unreachable(String),
    #[error("request timed out")]
    TimedOut,
    /// The request may have been delivered.
    #[error("connection lost: {0}")]
    Broken(String),
}

/// Transport that sends requests to peers.
pub(crate) trait Carrier: Send + Sync + 'static {
    fn carry(&self, letter: Letter) -> BoxFuture<'static, Result<Response<Bytes>, Undelivered>>;
}

/// HTTP/2 over TCP, one connection for each lane and peer.
pub(crate) struct Http {
    entries: reqwest::Client,
    control: reqwest::Client,
    snapshots: reqwest::Client,
}

impl Http {
    pub(crate) fn new(timing: &Timing) -> Result<Http, reqwest::Error> {
        let connect = Duration::from_millis((timing.election_min_ms / 2).max(50));
        let client = || {
            client_builder()
                .connect_timeout(connect)
                .http2_initial_stream_window_size(WINDOW)
                .http2_initial_connection_window_size(WINDOW)
                .http2_keep_alive_interval(Duration::from_secs(1))
                .http2_keep_alive_timeout(Duration::from_secs(2))
                .http2_keep_alive_while_idle(true)
                .build()
        };
        Ok(Http { entries: client()?, control: client()?, snapshots: client()? })
    }
}

impl Carrier for Http {
    fn carry(&self, letter: Letter) -> BoxFuture<'static, Result<Response<Bytes>, Undelivered>> {
        let client = match letter.lane {
            Lane::Entries => &self.entries,
            Lane::Control => &self.control,
            Lane::Snapshots => &self.snapshots,
        };
        let mut request = client.post(format!("http://{}{}", letter.to, letter.path)).headers(letter.headers);
        if let Some(deadline) = letter.deadline {
            request = request.timeout(deadline);
        }
        let request = match letter.content {
            Content::Whole(bytes) => request.body(bytes),
            Content::Pieces(pieces) => request.body(reqwest::Body::wrap_stream(pieces)),
        };
        Box::pin(async move {
            let response = request.send().await.map_err(|e| undelivered(&e))?;
            let (status, headers) = (response.status(), response.headers().clone());
            let mut answer = Response::new(response.bytes().await.map_err(|e| undelivered(&e))?);
            (*answer.status_mut(), *answer.headers_mut()) = (status, headers);
            Ok(answer)
        })
    }
}

fn undelivered(e: &reqwest::Error) -> Undelivered {
    if e.is_connect() {
        return Undelivered::Unreachable(chain(e));
    }
    if e.is_timeout() {
        return Undelivered::TimedOut;
    }
    Undelivered::Broken(chain(e))
}

/// Formats an error with its chain of sources.
fn chain(e: &dyn std::error::Error) -> String {
    let mut text = e.to_string();
    let mut source = e.source();
    while let Some(cause) = source {
        text = format!("{text}: {cause}");
        source = cause.source();
    }
    text
}
