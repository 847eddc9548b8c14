//! HTTP layer of the scheduler driver: finds the leader, subscribes, sends calls and classifies the responses.
//!
//! Calls that are queued at the same time are batched into one request (`POST /tepui/v1/scheduler`) if the master
//! supports it, and sent sequentially otherwise. The session decides what is sent.

use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use bytes::Bytes;
use tepui_proto::{MediaType, wire};
use tracing::{debug, warn};

use super::session::CallAnswer;
use crate::event_stream::EventStream;
use crate::master_detector::{MasterDetector, redirect_target};
use crate::tepui::scheduler::Answer as Told;
use crate::transport::{
    Answer, DRIVER_TOKEN, Opened, Request, STREAM_ID, Transport, TransportError, shortened,
};
use crate::v1::scheduler::{Call, Event as WireEvent};

/// Mesos' endpoint, for a single call.
const PATH: &str = "/api/v1/scheduler";
/// Tepui's endpoint for batched calls.
const TOGETHER: &str = "/tepui/v1/scheduler";
/// A master that accepts SUBSCRIBE sends the response headers immediately.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// The master responds to a call as soon as it has queued it.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between leader checks at another master, jittered by 25%.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const REDIRECT_LIMIT: usize = 4;
/// Maximum number of retries of a rate-limited call.
const LIMITED_TRIES: u32 = 8;
/// Delay before such a retry if the response has no `Retry-After`.
const LIMITED_PAUSE: Duration = Duration::from_secs(1);
const TOO_MANY_REQUESTS: u16 = 429;

/// Result of [`Link::open`].
pub(super) enum Open {
    Stream { address: String, stream_id: String, stream: Box<EventStream<WireEvent>> },
    Failed { reason: String, fatal: bool },
}

/// Request context; cheap to clone into a future.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) transport: Transport,
    pub(super) detector: MasterDetector,
    pub(super) media_type: MediaType,
    pub(super) driver_token: Option<String>,
}

impl Link {
    fn request(&self, path: &str, body: Bytes) -> Request {
        let request = Request::post(path, self.media_type, body);
        match &self.driver_token {
            Some(token) => request.header(DRIVER_TOKEN, token),
            None => request,
        }
    }

    /// Finds the leader and subscribes to it.
    pub(super) async fn open(&self, call: &Call) -> Open {
        let request = self.request(PATH, wire::encode(self.media_type, call)).answer_within(OPEN_TIMEOUT);
        let failed = |reason: String| Open::Failed { reason, fatal: false };
        let mut address = match self.detector.locate(&self.transport).await {
            Ok(address) => address,
            Err(error) => return failed(error.to_string()),
        };
        for _ in 0..=REDIRECT_LIMIT {
            let answer = match self.transport.open(&address, &request).await {
                Ok(Opened::Stream(response)) => return self.opened(address, response),
                Ok(Opened::Answer(answer)) => answer,
                Err(error) => {
                    self.detector.failed(&address);
                    return failed(error.to_string());
                }
            };
            match answer.location.as_deref().and_then(redirect_target) {
                Some(leader) if answer.status == 307 => address = leader.to_owned(),
                _ => return self.not_opened(&address, &answer),
            }
        }
        self.detector.failed(&address);
        failed("too many redirects between the masters".to_owned())
    }

    fn opened(&self, address: String, response: reqwest::Response) -> Open {
        let stream = Box::new(EventStream::new(response, self.media_type));
        match stream.header(STREAM_ID).map(str::to_owned) {
            Some(stream_id) => Open::Stream { address, stream_id, stream },
            None => {
                self.detector.failed(&address);
                Open::Failed { reason: format!("{address} returned no stream ID"), fatal: false }
            }
        }
    }

    fn not_opened(&self, address: &str, answer: &Answer) -> Open {
        self.detector.failed(address);
        let reason = format!("{address} answered {} {}", answer.status, answer.reason());
        let fatal = matches!(answer.status, 400 | 401 | 403 | 406 | 415);
        Open::Failed { reason: reason.trim_end().to_owned(), fatal }
    }

    /// Waits until `leader` has been replaced, and returns its successor. Stores in `together` the maximum number of
    /// calls per request, as soon as `leader` reports it.
    pub(super) async fn replaced(&self, leader: &str, together: &AtomicUsize) -> String {
        let asked = async {
            loop {
                tokio::time::sleep(CHECK_INTERVAL.mul_f64(0.75 + rand::random::<f64>() / 2.0)).await;
                if let Some(other) = self.detector.replaced(&self.transport, leader).await {
                    return other;
                }
            }
        };
        // A new leader announces itself immediately. Polling is the fallback for when that stream is unavailable.
        tokio::select! {
            other = asked => other,
            other = self.detector.succeeded(&self.transport, leader, Some(together)) => other,
        }
    }

    /// Sends a batch of calls from the session and returns the outcome of each.
    pub(super) async fn send(
        &self,
        address: &str,
        stream_id: &str,
        calls: Vec<(u64, Box<Call>)>,
    ) -> Vec<(u64, CallAnswer)> {
        let answers = match calls.len() {
            1 => None,
            _ => self.together(address, stream_id, &calls).await,
        };
        let answers = match answers {
            Some(answers) => answers,
            None => self.in_turn(address, stream_id, &calls).await,
        };
        calls.into_iter().map(|(token, _)| token).zip(answers).collect()
    }

    /// Sends all calls in one request. Returns `None` if the master does not accept the batch, in which case no call
    /// had an effect.
    async fn together(
        &self,
        address: &str,
        stream_id: &str,
        calls: &[(u64, Box<Call>)],
    ) -> Option<Vec<CallAnswer>> {
        let record = |(_, call): &(u64, Box<Call>)| wire::encode_record::<Call>(self.media_type, call);
        let records: Vec<Bytes> = calls.iter().map(record).collect();
        let mut answers = vec![CallAnswer::Accepted; calls.len()];
        // Calls before `first` have their final outcome.
        let (mut first, mut limited) = (0, 0);
        loop {
            let body: Vec<u8> = records[first..].concat();
            let request = self.request(TOGETHER, body.into()).header(STREAM_ID, stream_id);
            let answer = match self.transport.send(address, &request.answer_within(CALL_TIMEOUT)).await {
                Ok(answer) if first == 0 && matches!(answer.status, 404 | 405 | 413 | 501) => return None,
                Ok(answer) => answer,
                Err(error) => {
                    answers[first..].fill(no_answer(&error));
                    return Some(answers);
                }
            };
            let told = match answer.status {
                200 => wire::decode::<Told>(self.media_type, &answer.body)
                    .map_err(|error| CallAnswer::Unknown { reason: error.to_string() }),
                202 => Ok(Told::default()),
                status => Err(meaning(status, answer.reason())),
            };
            let told = match told {
                Ok(told) => told,
                Err(all) => {
                    answers[first..].fill(all);
                    return Some(answers);
                }
            };
            let mut early = None;
            for outcome in told.outcomes {
                let place = first.saturating_add(outcome.index() as usize);
                let status = u16::try_from(outcome.status()).unwrap_or_default();
                let Some(answer) = answers.get_mut(place) else { continue };
                let reason = shortened(outcome.reason());
                if status == TOO_MANY_REQUESTS {
                    early.get_or_insert(place);
                } else if (200..300).contains(&status) {
                    warn!(
                        address,
                        warning = reason,
                        "the master accepted a call, but all or part of it has no effect"
                    );
                }
                *answer = meaning(status, reason);
            }
            // The master processed nothing from the first rate-limited call on.
            let Some(early) = early else { return Some(answers) };
            (first, limited) = go_on(first, limited, early);
            if first == answers.len() {
                return Some(answers);
            }
            answers[first..].fill(CallAnswer::Accepted);
            pause(&answer).await;
        }
    }

    /// Sends one request per call, in order.
    async fn in_turn(&self, address: &str, stream_id: &str, calls: &[(u64, Box<Call>)]) -> Vec<CallAnswer> {
        let mut answers = Vec::with_capacity(calls.len());
        for (_, call) in calls {
            let answer = self.call(address, stream_id, call).await;
            let goes_on = matches!(answer, CallAnswer::Accepted | CallAnswer::Refused { .. });
            answers.push(answer);
            if !goes_on {
                // The subscription will be dropped, and the remaining calls belong to it.
                let reason = "an earlier call failed".to_owned();
                answers.resize(calls.len(), CallAnswer::NotSent { reason });
                break;
            }
        }
        answers
    }

    async fn call(&self, address: &str, stream_id: &str, call: &Call) -> CallAnswer {
        let request = self.request(PATH, wire::encode(self.media_type, call));
        let request = request.header(STREAM_ID, stream_id).answer_within(CALL_TIMEOUT);
        let mut limited = 0;
        loop {
            match self.transport.send(address, &request).await {
                Ok(answer) if answer.status == TOO_MANY_REQUESTS && limited < LIMITED_TRIES => {
                    limited += 1;
                    pause(&answer).await;
                }
                Ok(answer) => return meaning(answer.status, answer.reason()),
                Err(error) => return no_answer(&error),
            }
        }
    }
}

/// Given that the call at `early` was rate limited, returns the index of the first call to resend and its retry count.
/// A call that has exhausted its retries stays rejected; the calls after it were not processed and are resent.
fn go_on(first: usize, limited: u32, early: usize) -> (usize, u32) {
    let limited = if early == first { limited + 1 } else { 1 };
    if limited > LIMITED_TRIES { (early + 1, 0) } else { (early, limited) }
}

/// Waits for the `Retry-After` of a rate-limited response.
async fn pause(answer: &Answer) {
    let pause = answer.retry_after.unwrap_or(LIMITED_PAUSE);
    debug!(reason = answer.reason(), ?pause, "rate limited, retrying");
    // Jitter keeps calls that were limited together from being retried together.
    tokio::time::sleep(pause.mul_f64(1.0 + rand::random::<f64>() / 4.0)).await;
}

/// Classifies the HTTP status of a call.
fn meaning(status: u16, reason: String) -> CallAnswer {
    match status {
        200..=299 => CallAnswer::Accepted,
        300..=399 => CallAnswer::NotLeading,
        400..=499 | 501 => CallAnswer::Refused { status, reason },
        _ => CallAnswer::Unknown { reason: format!("answered {status} {reason}") },
    }
}

fn no_answer(error: &TransportError) -> CallAnswer {
    let reason = error.to_string();
    match error {
        TransportError::NotSent { .. } => CallAnswer::NotSent { reason },
        TransportError::Unknown { .. } => CallAnswer::Unknown { reason },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_that_exhausts_its_rate_limit_retries_does_not_fail_the_others() {
        let mut next = (0, 0);
        for tries in 1..=LIMITED_TRIES {
            next = go_on(next.0, next.1, 0);
            assert_eq!(next, (0, tries));
        }
        assert_eq!(go_on(next.0, next.1, 0), (1, 0), "the second call has its own retries");
        assert_eq!(go_on(next.0, next.1, 2), (2, 1), "the calls before it were accepted");
    }
}
