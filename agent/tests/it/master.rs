//! Scripted mock master: registers any agent, records its calls, and sends the events that the test specifies.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use prost::Message;
use tepui_proto::recordio;
use tepui_proto::tepui::agent_link::{Call, Event, call, event};
use tepui_proto::tepui::masters::News;
use tepui_proto::v1;
use tokio::net::TcpListener;
use tokio::sync::{Notify, mpsc, watch};
use tokio::task::JoinHandle;
use tokio_stream::wrappers::{ReceiverStream, WatchStream};

pub(crate) const PATIENCE: Duration = Duration::from_secs(20);

/// A running mock master. Stops when dropped.
pub(crate) struct Master {
    pub(crate) address: String,
    shared: Arc<Shared>,
    serving: JoinHandle<()>,
}

struct Shared {
    state: Mutex<Inner>,
    changed: Notify,
}

struct Inner {
    cluster_id: String,
    epoch: u64,
    registrations: Vec<call::Register>,
    headers: Vec<HeaderMap>,
    stream: Option<mpsc::Sender<Result<Bytes, std::io::Error>>>,
    streams: u64,
    calls: VecDeque<Call>,
    /// Acknowledge every update immediately.
    acknowledge: bool,
    /// Redirect all requests to this address.
    redirect: Option<String>,
    /// Source of leader updates. Without it, that endpoint returns 404.
    news: Option<watch::Sender<News>>,
    attachments: Vec<call::Attach>,
    /// Master addresses to report at registration.
    masters: Vec<String>,
    /// Accept ATTACH without requesting the full state.
    believes: bool,
    /// Maximum number of calls per request; 0 announces no batching.
    together: u32,
    /// Close each stream before its first event.
    refuses: bool,
    /// Block requests on a stream.
    waits: bool,
    /// Number of calls in each request on a stream.
    sizes: Vec<usize>,
}

impl Master {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let inner = Inner {
            cluster_id: "cluster".to_owned(),
            epoch: 1,
            registrations: Vec::new(),
            headers: Vec::new(),
            stream: None,
            streams: 0,
            calls: VecDeque::new(),
            acknowledge: true,
            redirect: None,
            news: None,
            attachments: Vec::new(),
            masters: Vec::new(),
            believes: false,
            together: 0,
            refuses: false,
            waits: false,
            sizes: Vec::new(),
        };
        let shared = Arc::new(Shared { state: Mutex::new(inner), changed: Notify::new() });
        let router = Router::new().fallback(handle).with_state(shared.clone());
        let serving = {
            let runtime = tokio::runtime::Handle::current();
            runtime.spawn(async move { axum::serve(listener, router).await.unwrap() })
        };
        Self { address, shared, serving }
    }

    fn state(&self) -> std::sync::MutexGuard<'_, Inner> {
        // A second panic while a failed test unwinds would abort all other tests.
        self.shared.state.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    pub(crate) fn hold_acknowledgements(&self) {
        self.state().acknowledge = false;
    }

    pub(crate) fn resume_acknowledgements(&self) {
        self.state().acknowledge = true;
    }

    pub(crate) fn set_epoch(&self, epoch: u64) {
        self.state().epoch = epoch;
    }

    pub(crate) fn set_cluster(&self, id: &str) {
        self.state().cluster_id = id.to_owned();
    }

    pub(crate) fn redirect_to(&self, address: &str) {
        self.state().redirect = Some(address.to_owned());
    }

    /// Publishes a leader update.
    pub(crate) fn say(&self, news: News) {
        let mut state = self.state();
        match &state.news {
            Some(sender) => drop(sender.send_replace(news)),
            None => state.news = Some(watch::Sender::new(news)),
        }
    }

    /// Announces itself as the leader.
    pub(crate) fn lead(&self, epoch: u64) {
        self.set_epoch(epoch);
        let leader = Some(self.address.clone());
        self.say(News { leader, serving: Some(true), epoch: Some(epoch), ..News::default() });
    }

    pub(crate) fn name_masters(&self, masters: Vec<String>) {
        self.state().masters = masters;
    }

    pub(crate) fn refuse(&self) {
        self.state().refuses = true;
    }

    pub(crate) fn believe(&self) {
        self.state().believes = true;
    }

    pub(crate) fn take_together(&self, calls: u32) {
        self.state().together = calls;
    }

    /// Blocks or resumes requests on streams.
    pub(crate) fn wait(&self, waits: bool) {
        self.state().waits = waits;
        self.shared.changed.notify_waiters();
    }

    /// Returns the number of calls in each request on a stream.
    pub(crate) fn sizes(&self) -> Vec<usize> {
        self.state().sizes.clone()
    }

    /// Waits for the nth ATTACH, counting from 1.
    pub(crate) async fn attachment(&self, number: usize) -> call::Attach {
        self.until(|inner| inner.attachments.get(number - 1).cloned()).await
    }

    pub(crate) fn close_stream(&self) {
        self.state().stream = None;
    }

    pub(crate) fn registrations(&self) -> Vec<call::Register> {
        self.state().registrations.clone()
    }

    pub(crate) fn headers(&self) -> Vec<HeaderMap> {
        self.state().headers.clone()
    }

    /// Waits for the nth registration, counting from 1.
    pub(crate) async fn registration(&self, number: usize) -> call::Register {
        self.until(|inner| inner.registrations.get(number - 1).cloned()).await
    }

    pub(crate) async fn send(&self, kind: event::Type, fill: impl FnOnce(&mut Event)) {
        let (stream, epoch) = {
            let state = self.state();
            (state.stream.clone(), state.epoch)
        };
        let mut event = new_event(kind, epoch);
        fill(&mut event);
        let stream = stream.expect("an agent is registered");
        stream.send(Ok(recordio::frame(&event.encode_to_vec()))).await.unwrap();
    }

    pub(crate) async fn run(&self, task: v1::TaskInfo, launch_seq: u64) {
        let run = event::RunTask {
            framework: Some(framework()),
            task: Some(task),
            launch_seq: Some(launch_seq),
            task_group: None,
        };
        self.send(event::Type::RunTask, |event| event.run_task = Some(Box::new(run))).await;
    }

    pub(crate) async fn kill(&self, task: &str, grace_ms: i64) {
        let kill = event::KillTask {
            framework_id: framework().id,
            task_id: Some(v1::TaskId { value: Some(task.to_owned()) }),
            kill_policy: Some(v1::KillPolicy {
                grace_period: Some(v1::DurationInfo { nanoseconds: Some(grace_ms * 1_000_000) }),
            }),
            ..Default::default()
        };
        self.send(event::Type::KillTask, |event| event.kill_task = Some(kill)).await;
    }

    /// Consumes calls up to an update of this task with this state.
    pub(crate) async fn update(&self, task: &str, state: v1::TaskState) -> v1::TaskStatus {
        let found = self.until(|inner| {
            while let Some(call) = inner.calls.pop_front() {
                let status = call.update.and_then(|update| update.status).unwrap_or_default();
                let id = status.task_id.as_ref().map(|id| id.value().to_owned());
                if id.as_deref() == Some(task) {
                    if status.state() == state {
                        return Some(status);
                    }
                    assert!(!status.state().is_terminal(), "{:?}: {}", status.state(), status.message());
                }
            }
            None
        });
        found.await
    }

    /// Consumes calls up to the next update of this task.
    pub(crate) async fn update_of(&self, task: &str) -> v1::TaskStatus {
        let found = self.until(|inner| {
            while let Some(call) = inner.calls.pop_front() {
                let status = call.update.and_then(|update| update.status).unwrap_or_default();
                if status.task_id.as_ref().is_some_and(|id| id.value() == task) {
                    return Some(status);
                }
            }
            None
        });
        found.await
    }

    /// Consumes calls up to the next one of this type.
    pub(crate) async fn call(&self, kind: call::Type) -> Call {
        self.until(|inner| {
            while let Some(call) = inner.calls.pop_front() {
                if call.r#type() == kind {
                    return Some(call);
                }
            }
            None
        })
        .await
    }

    async fn until<T>(&self, look: impl FnMut(&mut Inner) -> Option<T>) -> T {
        let waiting = until(&self.shared, look);
        tokio::time::timeout(PATIENCE, waiting)
            .await
            .expect("the agent should make the expected call in time")
    }
}

impl Drop for Master {
    fn drop(&mut self) {
        self.serving.abort();
        self.close_stream();
    }
}

async fn until<T>(shared: &Shared, mut look: impl FnMut(&mut Inner) -> Option<T>) -> T {
    loop {
        let changed = shared.changed.notified();
        if let Some(found) = look(&mut shared.state.lock().unwrap()) {
            return found;
        }
        changed.await;
    }
}

async fn handle(State(shared): State<Arc<Shared>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    if parts.uri.path() == "/tepui/v1/masters" {
        return news(&shared).await;
    }
    assert_eq!(parts.uri.path(), "/tepui/v1/agent");
    let mut call = Call::decode(to_bytes(body, usize::MAX).await.unwrap()).unwrap();
    let more = std::mem::take(&mut call.more);
    if !matches!(call.r#type(), call::Type::Register | call::Type::Attach) {
        shared.state.lock().unwrap().sizes.push(1 + more.len());
        shared.changed.notify_waiters();
        until(&shared, |inner| (!inner.waits).then_some(())).await;
    }
    let response = {
        let mut inner = shared.state.lock().unwrap();
        let first = answer(&mut inner, &parts.headers, call);
        more.into_iter().fold(first, |_, call| answer(&mut inner, &parts.headers, call))
    };
    shared.changed.notify_waiters();
    response
}

async fn news(shared: &Shared) -> Response {
    let Some(news) = shared.state.lock().unwrap().news.as_ref().map(watch::Sender::subscribe) else {
        return StatusCode::NOT_FOUND.into_response();
    };
    let records =
        WatchStream::new(news).map(|news| Ok::<_, std::io::Error>(recordio::frame(&news.encode_to_vec())));
    Response::new(Body::from_stream(records))
}

fn answer(inner: &mut Inner, headers: &HeaderMap, call: Call) -> Response {
    assert_eq!(call.format(), 1);
    if let Some(redirect) = &inner.redirect {
        let location = format!("//{redirect}/tepui/v1/agent");
        return (StatusCode::TEMPORARY_REDIRECT, [("location", location)]).into_response();
    }
    inner.headers.push(headers.clone());
    if call.r#type() == call::Type::Register {
        return register(inner, call);
    }
    if let Some(attach) = call.attach {
        return attach_or_ask(inner, attach);
    }
    let stream_id = headers.get("tepui-agent-stream-id").and_then(|value| value.to_str().ok());
    if stream_id != Some(inner.streams.to_string().as_str()) || inner.stream.is_none() {
        return (StatusCode::BAD_REQUEST, "unknown stream").into_response();
    }
    if let Some(register) = &call.register {
        // TELL, the full state in response to TELL_ALL.
        inner.registrations.push(register.clone());
        welcome(inner);
        return StatusCode::ACCEPTED.into_response();
    }
    if let (true, Some(update)) = (inner.acknowledge, &call.update) {
        let status = update.status.clone().unwrap();
        let acknowledge = event::Acknowledge {
            framework_id: update.framework_id.clone(),
            task_id: status.task_id,
            uuid: status.uuid,
        };
        let mut event = new_event(event::Type::Acknowledge, inner.epoch);
        event.acknowledge = Some(acknowledge);
        push(inner, &event);
    }
    inner.calls.push_back(call);
    StatusCode::ACCEPTED.into_response()
}

fn register(inner: &mut Inner, call: Call) -> Response {
    inner.registrations.push(call.register.unwrap());
    let response = open(inner);
    if inner.refuses {
        inner.stream = None;
    } else {
        welcome(inner);
    }
    response
}

fn attach_or_ask(inner: &mut Inner, attach: call::Attach) -> Response {
    inner.attachments.push(attach);
    let response = open(inner);
    if inner.believes {
        welcome(inner);
    } else {
        push(inner, &new_event(event::Type::TellAll, inner.epoch));
    }
    response
}

fn open(inner: &mut Inner) -> Response {
    inner.streams += 1;
    let (sender, receiver) = mpsc::channel(1000);
    inner.stream = Some(sender);
    let mut response = Response::new(Body::from_stream(ReceiverStream::new(receiver).boxed()));
    response.headers_mut().insert("tepui-agent-stream-id", inner.streams.to_string().parse().unwrap());
    response
}

fn welcome(inner: &Inner) {
    let mut event = new_event(event::Type::Registered, inner.epoch);
    event.registered = Some(event::Registered {
        agent_id: Some(v1::AgentId { value: Some("master-S0".to_owned()) }),
        cluster_id: Some(inner.cluster_id.clone()),
        ping_interval_ms: Some(60_000),
        ping_timeouts: Some(5),
        masters: inner.masters.clone(),
        calls_together: (inner.together > 0).then_some(inner.together),
        ..Default::default()
    });
    push(inner, &event);
}

fn push(inner: &Inner, event: &Event) {
    if let Some(stream) = &inner.stream {
        stream.try_send(Ok(recordio::frame(&event.encode_to_vec()))).unwrap();
    }
}

fn new_event(kind: event::Type, epoch: u64) -> Event {
    Event { format: Some(1), r#type: Some(kind.into()), epoch: Some(epoch), ..Default::default() }
}

pub(crate) fn framework() -> v1::FrameworkInfo {
    v1::FrameworkInfo {
        user: Some("nobody".to_owned()),
        name: Some("test".to_owned()),
        id: Some(v1::FrameworkId { value: Some("fw".to_owned()) }),
        checkpoint: Some(true),
        ..Default::default()
    }
}

/// Returns a command task that runs a shell command.
pub(crate) fn shell(task: &str, line: &str) -> v1::TaskInfo {
    v1::TaskInfo {
        name: Some(task.to_owned()),
        task_id: Some(v1::TaskId { value: Some(task.to_owned()) }),
        agent_id: Some(v1::AgentId { value: Some("master-S0".to_owned()) }),
        command: Some(v1::CommandInfo { value: Some(line.to_owned()), ..Default::default() }),
        ..Default::default()
    }
}
