//! Event loop of the job driver: feeds the core and performs its effects.
//!
//! The loop never waits for a single operation. One write, one group of calls and one group of responses are in flight
//! at a time, and whatever arises in the meantime joins the next.

use std::collections::BTreeMap;
use std::mem::take;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::future::{Fuse, FusedFuture};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tepui_jobs_core::{Effect, Input, JobScheduler, Rejection, Response, Write};
use tepui_sdk::leader_call::CallError;
use tepui_sdk::operator::OperatorError;
use tepui_sdk::relay::RequestReceiver;
use tepui_sdk::scheduler::{DriverGone, Event, Events, Handle, Outcome};
use tepui_sdk::state_store::{Cas, RegisterClient, RegisterError};
use tepui_sdk::tepui::operator::{RegisterWrite, RelayedMessage};
use tepui_sdk::v1;
use tepui_std_ext::clock::{agreed_time_ms, unix_time_ms};
use tracing::{info, warn};

use super::CommandRequest;
use super::clock::StepDetector;
use super::failure_reports::ReportReader;

const MAX_EVENTS_PER_TURN: usize = 1024;
/// No further requests are read while this many await their response.
const MAX_OPEN_REQUESTS: usize = 256;
/// Further tasks that fail while this many reports are being read end without theirs.
const MAX_OPEN_REPORTS: usize = 64;
const MAX_QUEUED_CALLS: usize = 200_000;
/// Deadlines are in wall-clock time, so this bounds the delay after the clock has jumped.
const MAX_SLEEP_MS: u64 = 10_000;
const RETRY_DELAY: Duration = Duration::from_millis(200);

struct OpenRequest {
    relay_id: Option<String>,
    knows_full: bool,
}

pub(super) struct EventLoop {
    scheduler: JobScheduler,
    steps: StepDetector,
    /// The commands that the core has.
    requests: BTreeMap<u64, OpenRequest>,
    last_request: u64,
    responses: Vec<RelayedMessage>,
    /// Updates of failed tasks whose report is to be read before the core gets them.
    failures: Vec<v1::TaskStatus>,
}

impl EventLoop {
    pub(super) fn new(scheduler: JobScheduler, steps: StepDetector) -> Self {
        Self {
            scheduler,
            steps,
            requests: BTreeMap::new(),
            last_request: 0,
            responses: Vec::new(),
            failures: Vec::new(),
        }
    }

    /// `sequence` is that of this generation's last batch.
    pub(super) async fn run(
        mut self,
        mut events: Events,
        handle: &Handle,
        registers: &RegisterClient,
        receiver: &RequestReceiver,
        reports: &ReportReader,
        mut sequence: u64,
    ) -> anyhow::Result<()> {
        // At most one request of each kind is in flight, which keeps writes, calls and responses in order.
        let mut writing = Fuse::terminated();
        let mut calling = Fuse::terminated();
        let mut responding = Fuse::terminated();
        let mut receiving = receive(receiver).boxed();
        let mut reading = FuturesUnordered::new();
        let mut calls = Vec::new();
        let mut knows_time = false;

        loop {
            let now_ms = unix_time_ms();
            self.steps.check()?;
            if !knows_time && agreed_time_ms().is_some() {
                knows_time = true;
                self.scheduler.rewind_schedules();
            }

            // Such an update is not acknowledged yet, so a successor of this driver would get it again.
            for status in take(&mut self.failures).into_iter().map(Box::new) {
                if reading.len() < MAX_OPEN_REPORTS {
                    reading.push(reports.complete(status).boxed());
                } else {
                    self.scheduler.handle(now_ms, Input::Update(status));
                }
            }

            for effect in self.scheduler.poll(now_ms) {
                match effect {
                    Effect::Write(write) => {
                        sequence += 1;
                        writing = registers.write_batch(sequence, to_writes(write)).boxed().fuse();
                    }
                    Effect::Respond { id, result } => self.respond(id, result),
                    Effect::Call(_) | Effect::Acknowledge(_) => calls.push(effect),
                }
            }
            ensure!(
                calls.len() <= MAX_QUEUED_CALLS,
                "more than {MAX_QUEUED_CALLS} calls wait for the leader"
            );

            if calling.is_terminated() && !calls.is_empty() {
                calling = send_calls(handle, take(&mut calls)).boxed().fuse();
            }
            if responding.is_terminated() && !self.responses.is_empty() {
                responding = send_responses(receiver, take(&mut self.responses)).boxed().fuse();
            }

            let sleep_ms = self
                .scheduler
                .next_deadline_ms()
                .unwrap_or(u64::MAX)
                .saturating_sub(unix_time_ms())
                .min(MAX_SLEEP_MS);
            tokio::select! {
                event = events.next() => {
                    self.on_event(event.context("the subscription has ended")?)?;
                    let queued = std::iter::from_fn(|| events.next().now_or_never().flatten());
                    queued.take(MAX_EVENTS_PER_TURN).try_for_each(|event| self.on_event(event))?;
                }
                result = &mut writing => {
                    if let Err(error) = self.on_written(result) {
                        send_responses(receiver, self.responses).boxed().await;
                        return Err(error);
                    }
                }
                requests = &mut receiving, if self.requests.len() + self.responses.len() < MAX_OPEN_REQUESTS => {
                    for request in requests {
                        self.on_request(request);
                    }
                    receiving = receive(receiver).boxed();
                }
                Some(status) = reading.next() => self.scheduler.handle(unix_time_ms(), Input::Update(status)),
                result = &mut calling => result?,
                () = &mut responding => {}
                () = tokio::time::sleep(Duration::from_millis(sleep_ms)) => {}
            }
        }
    }

    fn on_event(&mut self, event: Event) -> anyhow::Result<()> {
        let input = match event {
            Event::Subscribed { .. } => Input::Subscribed,
            Event::Disconnected { .. } => Input::Disconnected,
            Event::Offers(offers) => Input::Offers(offers),
            Event::Rescind(id) => Input::Rescind(id),
            Event::InverseOffers(offers) => Input::InverseOffers(offers),
            Event::Update(status) if self.scheduler.expects_failure_report(&status) => {
                self.failures.push(*status);
                return Ok(());
            }
            Event::Update(status) => Input::Update(status),
            Event::CallFailed(failed) => {
                info!(call = failed.call.as_str_name(), outcome = ?failed.outcome, "a call failed");
                // Other statuses concern the subscription or the load, not the call's content.
                let refusal = match failed.outcome {
                    Outcome::Refused { status: 400 | 413, reason } => Some(reason),
                    _ => None,
                };
                Input::CallFailed { call: failed.call, task_ids: failed.task_ids, refusal }
            }
            Event::Error(reason) => bail!("the masters ended the subscription: {reason}"),
            Event::RescindInverseOffer(_)
            | Event::OperationUpdate(_)
            | Event::Message(_)
            | Event::Failure(_) => return Ok(()),
        };

        self.scheduler.handle(unix_time_ms(), input);
        Ok(())
    }

    fn on_written(&mut self, result: Result<Cas, RegisterError>) -> anyhow::Result<()> {
        // The registers are full. Without a response, the clients would make each further generation fail too.
        if let Err(RegisterError::Operator(OperatorError::Call(CallError::Refused { status: 507, reason }))) =
            &result
        {
            let rejection = Err(Rejection::Conflict(format!("the command may not be stored: {reason}")));
            while let Some(id) = self.requests.keys().next().copied() {
                self.respond(id, rejection.clone());
            }
        }

        match result.context("write the registers")? {
            Cas::Ok(_) => self.scheduler.handle(unix_time_ms(), Input::Written),
            Cas::Fenced { generation } => bail!("this driver was replaced by generation {generation}"),
            Cas::Conflict { .. } => bail!("another process wrote the registers with this driver's token"),
        }
        Ok(())
    }

    fn on_request(&mut self, request: RelayedMessage) {
        self.last_request += 1;
        let id = self.last_request;
        let parsed: serde_json::Result<CommandRequest> = serde_json::from_slice(request.body());
        let knows_full = parsed.as_ref().is_ok_and(|parsed| parsed.knows_full);
        self.requests.insert(id, OpenRequest { relay_id: request.id.clone(), knows_full });

        let reason = match parsed {
            Ok(CommandRequest { key, command, .. }) if command.is_read_only() || !request.read_only() => {
                return self
                    .scheduler
                    .handle(unix_time_ms(), Input::Command { id, key, command: Box::new(command) });
            }
            Ok(_) => "a read-only request cannot change a job".to_owned(),
            Err(error) => {
                format!("failed to parse the command: {error}; after an upgrade, restart the job driver")
            }
        };
        self.respond(id, Err(Rejection::Invalid(reason)));
    }

    fn respond(&mut self, id: u64, result: Result<Response, Rejection>) {
        let Some(OpenRequest { relay_id: id, knows_full }) = self.requests.remove(&id) else { return };
        let result = match result {
            Err(Rejection::Full(reason)) if !knows_full => Err(Rejection::Conflict(reason)),
            other => other,
        };

        // The client reports a missing body as malformed.
        let body = serde_json::to_vec(&result).ok().map(Into::into);
        self.responses.push(RelayedMessage { id, body, read_only: None });
    }
}

pub(super) fn to_writes(write: Write) -> Vec<RegisterWrite> {
    write
        .records
        .into_iter()
        .map(|(key, value)| RegisterWrite { key: Some(key), value, expected_version: None })
        .collect()
}

async fn send_calls(handle: &Handle, calls: Vec<Effect>) -> Result<(), DriverGone> {
    for effect in calls {
        match effect {
            Effect::Call(call) => handle.call(*call).await?,
            Effect::Acknowledge(status) => handle.acknowledge(&status).await?,
            Effect::Write(_) | Effect::Respond { .. } => {}
        }
    }
    Ok(())
}

async fn receive(receiver: &RequestReceiver) -> Vec<RelayedMessage> {
    match receiver.receive().await {
        Ok(requests) => requests,
        Err(error) => {
            warn!(%error, "failed to receive commands");
            tokio::time::sleep(RETRY_DELAY).await;
            Vec::new()
        }
    }
}

async fn send_responses(receiver: &RequestReceiver, responses: Vec<RelayedMessage>) {
    if let Err(error) = receiver.respond(responses).await {
        warn!(%error, "failed to send responses; the clients will retry");
    }
}
