//! The frameworks of the launch benchmarks: one on the SDK's driver, and a greedy one that never retries.
//!
//! A lost task, a lost subscription or a rejected call fails the run.

use std::collections::VecDeque;
use std::time::Instant;

use anyhow::Context;
use bytes::Bytes;
use tepui_fleet::MAX_BATCH_CALLS;
use tepui_proto::v1::offer::{Operation, operation};
use tepui_proto::v1::scheduler::{self, Call, call};
use tepui_proto::{MediaType, v1, wire};
use tepui_scheduler_testing::framework_info;
use tepui_sdk::event_stream::EventStream;
use tepui_sdk::scheduler::Event;
use tepui_sdk::transport::STREAM_ID;
use tepui_tests::harness::{TestFramework, task};
use tokio::task::JoinSet;

const TASKS_PER_ACCEPT: usize = 100;
const ACCEPTS_PER_REQUEST: usize = 6;
/// As in the SDK, all but the first are sent only when they are full.
const MAX_ACK_REQUESTS: usize = 32;
/// Maximum tasks given to the driver that do not run yet. A framework that fills the driver's queue reads no updates.
const MAX_STARTING_TASKS: usize = 10_000;

/// The tasks to launch and their progress.
#[derive(Default)]
pub(super) struct Workload {
    offers: VecDeque<v1::Offer>,
    is_running: Vec<bool>,
    launched: usize,
    pub(super) running: usize,
    pub(super) first_running: Option<Instant>,
}

impl Workload {
    pub(super) fn new(tasks: usize) -> Self {
        Self { is_running: vec![false; tasks], ..Self::default() }
    }

    fn can_launch(&self) -> bool {
        self.launched < self.is_running.len() && !self.offers.is_empty()
    }

    fn next_accept(&mut self) -> Option<Call> {
        let offer = self.can_launch().then(|| self.offers.pop_front())??;
        let numbers = self.launched..self.is_running.len().min(self.launched + TASKS_PER_ACCEPT);
        self.launched = numbers.end;
        let mut task_infos: Vec<_> = numbers.map(|number| task(&number.to_string(), "sleep")).collect();
        task_infos.iter_mut().for_each(|task| task.agent_id.clone_from(&offer.agent_id));
        let launch = Some(operation::Launch { task_infos });
        let accept = call::Accept {
            offer_ids: offer.id.into_iter().collect(),
            operations: vec![Operation {
                r#type: Some(operation::Type::Launch as i32),
                launch,
                ..Operation::default()
            }],
            filters: Some(v1::Filters { refuse_seconds: Some(0.0) }),
        };
        Some(Call { accept: Some(accept), ..new_call(call::Type::Accept, offer.framework_id) })
    }

    fn on_update(&mut self, status: &v1::TaskStatus) -> anyhow::Result<()> {
        if status.state() != v1::TaskState::TaskStarting {
            anyhow::ensure!(
                status.state() == v1::TaskState::TaskRunning,
                "a task was lost: {}",
                status.message()
            );
            let number: usize =
                status.task_id.as_ref().context("an update has no task ID")?.value().parse()?;
            self.running += usize::from(!std::mem::replace(&mut self.is_running[number], true));
            self.first_running.get_or_insert_with(Instant::now);
        }
        Ok(())
    }

    pub(super) async fn run_with_driver(&mut self, masters: Vec<String>) -> anyhow::Result<()> {
        let mut framework = TestFramework::subscribe(masters, "launches").await?;
        while self.running < self.is_running.len() {
            match framework.next().await? {
                Event::Offers(offers) => self.offers.extend(offers),
                Event::Update(status) => self.on_update(&status)?,
                Event::Rescind(id) => self.offers.retain(|offer| offer.id.as_ref() != Some(&id)),
                Event::Disconnected { reason } => anyhow::bail!("the subscription was lost: {reason}"),
                Event::CallFailed(failed) => anyhow::bail!("a call failed: {:?}", failed.outcome),
                _other => {}
            }
            while self.launched - self.running < MAX_STARTING_TASKS
                && let Some(call) = self.next_accept()
            {
                framework.handle.call(call).await?;
            }
        }
        Ok(())
    }

    /// Keeps this many requests with ACCEPTs in flight, however many tasks are still starting.
    pub(super) async fn run_concurrently(&mut self, leader: &str, requests: usize) -> anyhow::Result<()> {
        const MEDIA: MediaType = MediaType::Protobuf;
        let http = reqwest::Client::builder().no_proxy().build()?;
        let post = |path: &str, body: Bytes| {
            let request = http.post(format!("http://{leader}{path}")).body(body);
            request.header("content-type", MEDIA.as_str()).header("accept", MEDIA.as_str())
        };
        let subscribe =
            call::Subscribe { framework_info: Some(framework_info("overload")), ..Default::default() };
        let subscribe = Call { subscribe: Some(subscribe), ..new_call(call::Type::Subscribe, None) };
        let response =
            post("/api/v1/scheduler", wire::encode(MEDIA, &subscribe)).send().await?.error_for_status()?;
        let mut events = EventStream::<scheduler::Event>::new(response, MEDIA);
        let stream_id = events.header(STREAM_ID).context("the response has no stream ID")?.to_owned();
        let id = events.next().await?.and_then(|event| event.subscribed?.framework_id);
        let send = |records: Vec<Bytes>| {
            let request = post("/tepui/v1/scheduler", records.concat().into()).header(STREAM_ID, &stream_id);
            async {
                let response = request.send().await?;
                anyhow::ensure!(response.status() == 202, "a call failed: {}", response.text().await?);
                Ok(())
            }
        };
        let (mut accepting, mut acknowledging, mut acks) = (JoinSet::new(), JoinSet::new(), VecDeque::new());
        while self.running < self.is_running.len() {
            tokio::select! {
                Some(result) = accepting.join_next() => result??,
                Some(result) = acknowledging.join_next() => result??,
                () = std::future::ready(()), if accepting.len() < requests && self.can_launch() => {
                    let calls = (0..ACCEPTS_PER_REQUEST).map_while(|_| self.next_accept());
                    accepting.spawn(send(calls.map(|call| wire::encode_record(MEDIA, &call)).collect()));
                }
                event = events.next() => {
                    let event = event?.context("the subscription was lost")?;
                    self.offers.extend(event.offers.unwrap_or_default().offers);
                    if let Some(status) = event.update.and_then(|update| update.status) {
                        self.on_update(&status)?;
                        let v1::TaskStatus { agent_id, task_id, uuid, .. } = status;
                        let mut call = new_call(call::Type::Acknowledge, id.clone());
                        call.acknowledge = Some(call::Acknowledge { agent_id, task_id, uuid });
                        acks.push_back(wire::encode_record(MEDIA, &call));
                    }
                }
            }
            let limit = if acks.len() >= MAX_BATCH_CALLS { MAX_ACK_REQUESTS } else { acks.len().min(1) };
            if acknowledging.len() < limit {
                acknowledging.spawn(send(acks.drain(..acks.len().min(MAX_BATCH_CALLS)).collect()));
            }
        }
        Ok(())
    }
}

fn new_call(kind: call::Type, framework_id: Option<v1::FrameworkId>) -> Call {
    Call { r#type: Some(kind as i32), framework_id, ..Call::default() }
}
