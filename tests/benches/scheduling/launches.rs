//! Launch throughput benchmark (P7, basic form), end to end over real connections with three masters and fsync.
//!
//! A launch consists of the offer, ACCEPT, commit, RUN_TASK, the agent's TASK_RUNNING and the framework's
//! acknowledgement. The agents are simulated: they respond to each launch immediately and run nothing.

use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use futures::StreamExt;
use tepui::cluster::{LocalCluster, Options};
use tepui_proto::media_type::MediaType;
use tepui_proto::recordio::Decoder;
use tepui_proto::tepui::agent_link::{self, Call, call, event};
use tepui_proto::v1;
use tepui_proto::wire;
use tepui_scheduler_testing::agent_info;
use tepui_sdk::scheduler::Event;
use tepui_tests::harness::{MachineLock, TestFramework, WAIT_TIMEOUT, eventually, slow_timers, task};
use tokio::task::JoinSet;

use super::fleet_launches;
use crate::{Figure, Settings, cpu_time};
use tepui_fleet::MAX_BATCH_CALLS;

const AGENTS: usize = 20;
const AGENT_RESOURCES: &str = "cpus:100000;mem:100000000";
const TASKS_PER_ACCEPT: usize = 200;

#[derive(Clone)]
struct Agent {
    http: reqwest::Client,
    master: String,
    secret: String,
    number: usize,
}

impl Agent {
    fn post(&self, call: &Call, stream: Option<&str>) -> reqwest::RequestBuilder {
        let mut request = self
            .http
            .post(format!("http://{}/tepui/v1/agent", self.master))
            .header("content-type", MediaType::Protobuf.as_str())
            .header("tepui-cluster-secret", &self.secret)
            .body(wire::encode(MediaType::Protobuf, call));
        if let Some(stream) = stream {
            request = request.header("tepui-agent-stream-id", stream);
        }
        request
    }

    /// Registers and responds to launches until the event stream ends.
    async fn run(self) -> anyhow::Result<()> {
        let info = agent_info(&format!("simulated-{}", self.number), AGENT_RESOURCES);
        let register = Call {
            format: Some(1),
            r#type: Some(call::Type::Register as i32),
            accepted_launch_seq: Some(0),
            register: Some(call::Register {
                boot_id: Some(uuid::Uuid::new_v4().to_string()),
                agent_info: Some(info),
                ..call::Register::default()
            }),
            ..Call::default()
        };
        // The other masters may name a leader that is not serving yet.
        let response = eventually("registration", || async {
            self.post(&register, None).send().await.ok()?.error_for_status().ok()
        })
        .await?;
        let stream = response
            .headers()
            .get("tepui-agent-stream-id")
            .context("the response has no stream ID")?
            .to_str()?
            .to_owned();
        // A chunk may be a single record, so take all that have arrived.
        let mut body = response.bytes_stream().ready_chunks(MAX_BATCH_CALLS);
        let mut decoder = Decoder::new(16 << 20);
        let mut agent_id = None;
        while let Some(chunks) = body.next().await {
            for chunk in chunks {
                decoder.push(&chunk?);
            }
            let mut calls = Vec::new();
            while let Some(record) = decoder.next_record()? {
                let event: agent_link::Event = wire::decode(MediaType::Protobuf, &record)?;
                match event.r#type() {
                    event::Type::Registered => agent_id = event.registered.and_then(|event| event.agent_id),
                    event::Type::Ping => calls.push(build_call(&agent_id, call::Type::Pong, 0, None)),
                    event::Type::RunTask => {
                        let Some(run) = event.run_task else { continue };
                        let seq = run.launch_seq.unwrap_or_default();
                        let update = running_update(&run, agent_id.clone());
                        calls.push(build_call(&agent_id, call::Type::Update, seq, Some(update)));
                    }
                    _nothing_to_do => {}
                }
            }
            // Batch the pending calls, as a real agent does.
            let mut calls = calls.into_iter().peekable();
            while calls.peek().is_some() {
                let mut batch = calls.by_ref().take(MAX_BATCH_CALLS);
                let Some(mut call) = batch.next() else { break };
                call.more = batch.collect();
                self.post(&call, Some(&stream)).send().await?.error_for_status()?;
            }
        }
        Ok(())
    }
}

fn build_call(
    agent_id: &Option<v1::AgentId>,
    kind: call::Type,
    launch_seq: u64,
    update: Option<call::Update>,
) -> Call {
    Call {
        format: Some(1),
        r#type: Some(kind as i32),
        agent_id: agent_id.clone(),
        accepted_launch_seq: Some(launch_seq),
        update,
        ..Call::default()
    }
}

fn running_update(run: &event::RunTask, agent_id: Option<v1::AgentId>) -> call::Update {
    let task = run.task.clone().unwrap_or_default();
    let status = v1::TaskStatus {
        task_id: task.task_id,
        agent_id,
        state: Some(v1::TaskState::TaskRunning as i32),
        source: Some(v1::task_status::Source::Executor as i32),
        uuid: Some(Bytes::copy_from_slice(uuid::Uuid::new_v4().as_bytes())),
        ..v1::TaskStatus::default()
    };
    call::Update {
        framework_id: run.framework.as_ref().and_then(|framework| framework.id.clone()),
        status: Some(status),
        latest_state: Some(v1::TaskState::TaskRunning as i32),
    }
}

pub(crate) async fn rate(settings: &Settings) -> anyhow::Result<Vec<Figure>> {
    let _lock = MachineLock::exclusive()?;
    let dir = tempfile::Builder::new().prefix("tepui-bench-").tempdir()?;
    let mut options = Options::new(&settings.executable, dir.path().join("cluster"));
    options.agents = 0;
    options.log = "warn".to_owned();
    options.master_args = slow_timers();
    let cluster = LocalCluster::start(options)?;
    let leader = cluster.wait_for_leader(WAIT_TIMEOUT).await?;
    let secret = std::fs::read_to_string(cluster.secret_file())?.trim().to_owned();
    // Real agents use HTTP/2. The HTTP/1 client would not read ahead, so that no batch could form.
    let http = reqwest::Client::builder().no_proxy().http2_prior_knowledge().build()?;
    let mut agents = JoinSet::new();
    for number in 0..AGENTS {
        let master = cluster.masters()[leader].clone();
        agents.spawn(Agent { http: http.clone(), master, secret: secret.clone(), number }.run());
    }
    let mut framework = TestFramework::subscribe(cluster.masters(), "launches").await?;
    let total = if settings.short { 1_000 } else { 40_000 };
    let mut rates = Vec::new();
    let (mut launched, mut running, mut slice) = (0, 0, (Instant::now(), 0));
    let pid = cluster.master_pid(leader).context("the leader exited")?;
    let (start, cpu_before) = (Instant::now(), cpu_time::seconds(pid)?);
    while running < total {
        anyhow::ensure!(
            start.elapsed() < WAIT_TIMEOUT * 5,
            "{running} of {total} tasks ran\n{}",
            cluster.log_tails()
        );
        let event = tokio::select! {
            event = framework.next() => event?,
            exited = agents.join_next() => {
                anyhow::bail!("a simulated agent exited: {exited:?}\n{}", cluster.log_tails());
            }
        };
        match event {
            Event::Offers(offers) => {
                for offer in offers {
                    let count = TASKS_PER_ACCEPT.min(total - launched);
                    if count == 0 {
                        continue;
                    }
                    let tasks = (launched..launched + count)
                        .map(|number| v1::TaskInfo {
                            agent_id: offer.agent_id.clone(),
                            ..task(&format!("t{number}"), "true")
                        })
                        .collect();
                    launched += count;
                    let filters = Some(v1::Filters { refuse_seconds: Some(0.0) });
                    let operation = v1::offer::Operation {
                        r#type: Some(v1::offer::operation::Type::Launch as i32),
                        launch: Some(v1::offer::operation::Launch { task_infos: tasks }),
                        ..v1::offer::Operation::default()
                    };
                    framework.handle.accept(offer.id.into_iter().collect(), vec![operation], filters).await?;
                }
            }
            Event::Update(status) if status.state() == v1::TaskState::TaskRunning => running += 1,
            _other => {}
        }
        if slice.0.elapsed() > Duration::from_secs(1) {
            rates.push((running - slice.1) as f64 / slice.0.elapsed().as_secs_f64());
            slice = (Instant::now(), running);
        }
    }
    rates.push(total as f64 / start.elapsed().as_secs_f64());
    let what = "launches end to end, 20 simulated agents, three masters, fsync, one framework";
    let cpu_per_task = (cpu_time::seconds(pid)? - cpu_before) * 1e6 / total as f64;
    Ok(vec![
        Figure::of("P7", what, "/s", ">= 12000", rates),
        Figure::of("P7", "leader CPU per task", "µs", "", vec![cpu_per_task]),
        Figure::of("P7", "leader peak RSS", "MB", "", vec![fleet_launches::peak_rss_mb(pid)?]),
    ])
}
