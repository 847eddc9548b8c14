//! Requests to the leading master, with leader discovery, redirects, retries and a deadline.
//!
//! A request is retried only if that is safe: it certainly had no effect, or the caller declared it idempotent.

use std::time::Duration;

use thiserror::Error;
use tokio::time::Instant;
use tracing::debug;

use crate::backoff::Backoff;
use crate::master_detector::{MasterDetector, redirect_target};
use crate::transport::{Answer, Opened, Request, Transport, TransportError, masters_of};

/// Maximum redirects per attempt. More than one occurs only during a leader change.
const REDIRECT_LIMIT: usize = 4;
const RETRY_INITIAL: Duration = Duration::from_millis(10);
const RETRY_MAX: Duration = Duration::from_secs(1);

/// Whether a request may be retried when its outcome is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    /// The request is idempotent and is retried.
    Idempotent,
    /// An unknown outcome is returned to the caller.
    Never,
}

/// Error from a request to a master.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CallError {
    /// A master rejected the request. Retrying does not help.
    #[error("rejected with {status}: {reason}")]
    Refused {
        /// HTTP status, 4xx.
        status: u16,
        /// The master's error message.
        reason: String,
    },
    /// No leading master was found before the deadline. The request had no effect.
    #[error("no leading master responded in time: {0}")]
    Unreachable(String),
    /// The request may or may not have taken effect.
    #[error("outcome unknown: {0}")]
    Unknown(String),
    /// The response cannot be decoded.
    #[error("malformed response: {0}")]
    Malformed(String),
}

/// Sends requests to the leading master. Clones share connections and the cached leader.
#[derive(Debug, Clone)]
pub struct LeaderCaller {
    transport: Transport,
    detector: MasterDetector,
}

/// Outcome of one attempt.
enum Attempt<T> {
    Answered(T),
    Refused(Answer),
    /// Had no effect.
    Retry(String),
    /// Had no effect, and must not be retried before this delay has passed.
    Later(String, Duration),
    /// May have taken effect.
    Unknown(String),
}

impl LeaderCaller {
    /// Creates a caller that sends through `transport` to the leader that `detector` finds.
    pub fn new(transport: Transport, detector: MasterDetector) -> Self {
        LeaderCaller { transport, detector }
    }

    /// Returns the shared leader detector.
    pub fn detector(&self) -> &MasterDetector {
        &self.detector
    }

    /// Returns the shared HTTP client.
    pub fn transport(&self) -> &Transport {
        &self.transport
    }

    /// Sends a request, retrying until it gets a 2xx response, is rejected, or `deadline` passes.
    pub async fn call(
        &self,
        request: &Request,
        repeat: Repeat,
        deadline: Instant,
    ) -> Result<Answer, CallError> {
        self.retry(repeat, deadline, || self.attempt(request, deadline)).await
    }

    /// Opens a stream to the leader, retrying until `deadline`.
    pub async fn open(&self, request: &Request, deadline: Instant) -> Result<reqwest::Response, CallError> {
        Ok(self.open_found(request, deadline).await?.1)
    }

    /// Like `open`, but also returns the `host:port` of the master.
    pub(crate) async fn open_found(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<(String, reqwest::Response), CallError> {
        self.retry(Repeat::Idempotent, deadline, || self.attempt_open(request, deadline)).await
    }

    /// Opens a stream to a specific master, without following redirects.
    pub async fn open_at(&self, address: &str, request: &Request) -> Result<reqwest::Response, CallError> {
        match self.transport.open(address, request).await {
            Ok(Opened::Stream(response)) => Ok(response),
            Ok(Opened::Answer(answer)) if answer.status < 300 || answer.status >= 500 => {
                Err(CallError::Unreachable(describe(address, &answer)))
            }
            Ok(Opened::Answer(answer)) => {
                Err(CallError::Refused { status: answer.status, reason: answer.reason() })
            }
            Err(error @ TransportError::NotSent { .. }) => Err(CallError::Unreachable(error.to_string())),
            Err(error) => Err(CallError::Unknown(error.to_string())),
        }
    }

    /// Sends a request to a specific master, without following redirects.
    pub async fn call_at(&self, address: &str, request: &Request) -> Result<Answer, CallError> {
        match self.transport.send(address, request).await {
            Ok(answer) if (200..300).contains(&answer.status) => Ok(answer),
            Ok(answer) if answer.status >= 500 => Err(CallError::Unreachable(describe(address, &answer))),
            Ok(answer) => Err(CallError::Refused { status: answer.status, reason: answer.reason() }),
            Err(error @ TransportError::NotSent { .. }) => Err(CallError::Unreachable(error.to_string())),
            Err(error) => Err(CallError::Unknown(error.to_string())),
        }
    }

    // The future is a type parameter instead of an async closure, so that callers can prove that it is `Send`.
    async fn retry<T, F: Future<Output = Attempt<T>>>(
        &self,
        repeat: Repeat,
        deadline: Instant,
        attempt: impl Fn() -> F,
    ) -> Result<T, CallError> {
        let mut backoff = Backoff::new(RETRY_INITIAL, RETRY_MAX);
        let mut uncertain = false;
        loop {
            let mut least = Duration::ZERO;
            let trouble = match attempt().await {
                Attempt::Answered(answer) => return Ok(answer),
                Attempt::Refused(answer) => {
                    return Err(CallError::Refused { status: answer.status, reason: answer.reason() });
                }
                Attempt::Retry(trouble) => trouble,
                Attempt::Later(trouble, after) => {
                    least = after;
                    trouble
                }
                Attempt::Unknown(trouble) if repeat == Repeat::Never => {
                    return Err(CallError::Unknown(trouble));
                }
                Attempt::Unknown(trouble) => {
                    uncertain = true;
                    trouble
                }
            };
            let wait = backoff.next(rand::random()).max(least);
            if Instant::now() + wait >= deadline {
                return Err(if uncertain {
                    CallError::Unknown(trouble)
                } else {
                    CallError::Unreachable(trouble)
                });
            }
            debug!(%trouble, wait_ms = wait.as_millis(), "retrying the request");
            tokio::time::sleep(wait).await;
        }
    }

    async fn attempt(&self, request: &Request, deadline: Instant) -> Attempt<Answer> {
        // Allow a short time even past the deadline: aborting a request only makes its outcome unknown.
        let left = deadline.saturating_duration_since(Instant::now()).max(Duration::from_millis(50));
        let request = request.clone().answer_within(request.timeout().min(left));
        let mut address = match self.locate(deadline).await {
            Ok(address) => address,
            Err(trouble) => return Attempt::Retry(trouble),
        };
        for _ in 0..=REDIRECT_LIMIT {
            let answer = match self.transport.send(&address, &request).await {
                Ok(answer) => answer,
                Err(error) => return self.failed(&address, error),
            };
            match self.sort(&address, answer) {
                Sorted::Elsewhere(leader) => address = leader,
                Sorted::Done(attempt) => return attempt,
            }
        }
        self.detector.failed(&address);
        Attempt::Retry("too many redirects between the masters".to_owned())
    }

    async fn locate(&self, deadline: Instant) -> Result<String, String> {
        match tokio::time::timeout_at(deadline, self.detector.locate(&self.transport)).await {
            Ok(found) => found.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no leading master found among {}", self.detector.masters().join(","))),
        }
    }

    async fn attempt_open(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Attempt<(String, reqwest::Response)> {
        let mut address = match self.locate(deadline).await {
            Ok(address) => address,
            Err(trouble) => return Attempt::Retry(trouble),
        };
        for _ in 0..=REDIRECT_LIMIT {
            let answer = match self.transport.open(&address, request).await {
                Ok(Opened::Stream(response)) => {
                    self.detector.confirmed(&address);
                    self.detector.learn(&masters_of(&response));
                    return Attempt::Answered((address, response));
                }
                Ok(Opened::Answer(answer)) => answer,
                Err(error) => return self.failed(&address, error),
            };
            match self.sort(&address, answer) {
                Sorted::Elsewhere(leader) => address = leader,
                Sorted::Done(Attempt::Answered(answer)) | Sorted::Done(Attempt::Refused(answer)) => {
                    return Attempt::Refused(answer);
                }
                Sorted::Done(Attempt::Later(trouble, after)) => return Attempt::Later(trouble, after),
                Sorted::Done(Attempt::Retry(trouble)) => return Attempt::Retry(trouble),
                Sorted::Done(Attempt::Unknown(trouble)) => return Attempt::Unknown(trouble),
            }
        }
        self.detector.failed(&address);
        Attempt::Retry("too many redirects between the masters".to_owned())
    }

    fn failed<T>(&self, address: &str, error: TransportError) -> Attempt<T> {
        self.detector.failed(address);
        match error {
            TransportError::NotSent { .. } => Attempt::Retry(error.to_string()),
            TransportError::Unknown { .. } => Attempt::Unknown(error.to_string()),
        }
    }

    fn sort(&self, address: &str, answer: Answer) -> Sorted {
        match answer.status {
            200..300 => {
                self.detector.confirmed(address);
                self.detector.learn(&answer.masters);
                Sorted::Done(Attempt::Answered(answer))
            }
            307 | 308 => match answer.location.as_deref().and_then(redirect_target) {
                Some(leader) => Sorted::Elsewhere(leader.to_owned()),
                None => Sorted::Done(Attempt::Refused(answer)),
            },
            // Rate limited, but by the right master.
            429 => {
                self.detector.confirmed(address);
                let after = answer.retry_after.unwrap_or(RETRY_MAX);
                Sorted::Done(Attempt::Later(describe(address, &answer), after))
            }
            // A leader that lost leadership while handling the request also returns 503.
            500 | 502 | 503 | 504 => {
                self.detector.failed(address);
                Sorted::Done(Attempt::Unknown(describe(address, &answer)))
            }
            _ => Sorted::Done(Attempt::Refused(answer)),
        }
    }
}

enum Sorted {
    Elsewhere(String),
    Done(Attempt<Answer>),
}

fn describe(address: &str, answer: &Answer) -> String {
    format!("{address} answered {} {}", answer.status, answer.reason()).trim_end().to_owned()
}
