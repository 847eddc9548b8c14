//! Simulated agents in a process of their own: real agent cores and real connections, one to each master, without processes, files or a
//! disk. `bench simulated-agents <first> <count> <secret file> <masters>` prints when all of them are registered in an epoch.
//!
//! Owns that they are as cheap as thousands in one process can be, as long as no master could tell the difference: what a host would do for
//! itself alone, beside its way back to a leader, is done later or once for all.

mod burial;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2::{SendRequest, handshake};
use hyper::{Request, Response, body::Incoming};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rand::Rng;
use tepui_agent_core::checkpoint::State;
use tepui_agent_core::{Agent, Config, Effect, Exit, Input, Note, Now};
use tepui_proto::MediaType;
use tepui_proto::recordio::Decoder;
use tepui_proto::tepui::agent_link::{Call, Event, call::Type};
use tepui_proto::tepui::masters::News;
use tepui_proto::{v1, wire};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::burial::Wire;

/// What each of them has: more than the benchmark uses.
const CPUS: f64 = 64.0;
const MEM: f64 = 65_536.0;
/// Calls that the masters of this build take in one request.
pub const TOGETHER: usize = 64;
const RETRY: Duration = Duration::from_millis(200);
/// Between two attempts to reach a master that is not there.
const KNOCK: Duration = Duration::from_millis(50);

/// How many agents of this process are registered, by epoch.
#[derive(Default)]
struct Count {
    total: usize,
    by_epoch: std::sync::Mutex<BTreeMap<u64, usize>>,
    connected: AtomicUsize,
}

impl Count {
    #[expect(clippy::print_stdout, reason = "what this process is for")]
    fn registered(&self, epoch: u64) {
        let mut by_epoch = self.by_epoch.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let count = by_epoch.entry(epoch).or_default();
        *count += 1;
        for part in [10, 50, 90, 100] {
            if *count == (self.total * part).div_ceil(100) {
                println!("{part} {epoch}");
            }
        }
    }
}

/// What happens to one agent.
enum Heard {
    /// What the master of this number says.
    News(usize, News),
    /// The connection to it is lost.
    Lost(usize),
    Connected(usize, SendRequest<Full<Bytes>>),
    Event(u64, Box<Event>),
    /// The master has taken this call, on the stream of this number.
    Taken(u64, Box<Call>),
    /// The stream of this number ended.
    Closed(u64),
}

/// One for each master: whoever holds it tries to reach that master.
type Doors = Arc<[Mutex<()>]>;

struct Master {
    address: String,
    sender: Option<SendRequest<Full<Bytes>>>,
    news: Option<News>,
    /// Of the conversation that a lost connection carried: it ends with what is left of that.
    _left: Option<mpsc::UnboundedSender<Box<Call>>>,
}

struct Simulated {
    core: Agent,
    masters: Vec<Master>,
    secret: Arc<str>,
    count: Arc<Count>,
    heard: mpsc::UnboundedSender<Heard>,
    /// Where it is registered, or tries to be.
    link: Option<(usize, u64)>,
    streams: u64,
    calls: Option<mpsc::UnboundedSender<Box<Call>>>,
    begun: Instant,
    wake_at: Option<Instant>,
    seek_at: Option<Instant>,
    tasks: JoinSet<()>,
}

/// One process of simulated agents.
pub fn simulated_agents(mut arguments: impl Iterator<Item = String>) -> ExitCode {
    let mut run = move || -> anyhow::Result<()> {
        let mut next = |what: &str| arguments.next().with_context(|| format!("an argument: {what}"));
        let (first, count): (usize, usize) = (next("first")?.parse()?, next("count")?.parse()?);
        let secret: Arc<str> = std::fs::read_to_string(next("secret file")?)?.trim().into();
        let masters: Vec<String> = next("masters")?.split(',').map(str::to_owned).collect();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(async move {
            let total = Arc::new(Count { total: count, ..Count::default() });
            let doors: Doors = masters.iter().map(|_| Mutex::default()).collect();
            let mut agents = JoinSet::new();
            for number in first..first + count {
                agents.spawn(live(number, masters.clone(), doors.clone(), secret.clone(), total.clone()));
                if number % 50 == 49 {
                    // The beginning is no storm: that is another benchmark.
                    tokio::time::sleep(Duration::from_millis(25)).await;
                }
            }
            while agents.join_next().await.is_some() {}
        });
        Ok(())
    };
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("simulated agents: {error:#}");
            ExitCode::FAILURE
        }
    }
}

async fn live(number: usize, masters: Vec<String>, doors: Doors, secret: Arc<str>, count: Arc<Count>) {
    let scalar = |name: &str, value: f64| v1::Resource {
        name: Some(name.to_owned()),
        r#type: Some(v1::value::Type::Scalar as i32),
        scalar: Some(v1::value::Scalar { value: Some(value) }),
        ..v1::Resource::default()
    };
    let info = v1::AgentInfo {
        hostname: Some(format!("simulated-{number}")),
        port: Some(5051),
        resources: vec![scalar("cpus", CPUS), scalar("mem", MEM)],
        ..v1::AgentInfo::default()
    };
    let mut config = Config::new(info, "127.0.0.1", rand::rng().random());
    config.boot_id = uuid::Uuid::new_v4().to_string();
    let (heard, mut inbox) = mpsc::unbounded_channel();
    let mut tasks = JoinSet::new();
    for (index, address) in masters.iter().enumerate() {
        tasks.spawn(stay_connected(index, address.clone(), doors.clone(), heard.clone()));
    }
    let master = |address| Master { address, sender: None, news: None, _left: None };
    let masters = masters.into_iter().map(master).collect();
    let mut agent = Simulated {
        core: Agent::new(config, State::default()),
        masters,
        secret,
        count,
        heard,
        link: None,
        streams: 0,
        calls: None,
        begun: Instant::now(),
        wake_at: None,
        seek_at: None,
        tasks,
    };
    let mut alarm = std::pin::pin!(tokio::time::sleep_until(agent.begun));
    loop {
        let due = [agent.wake_at, agent.seek_at].into_iter().flatten().min();
        if let Some(at) = due.filter(|at| *at != alarm.deadline()) {
            alarm.as_mut().reset(at);
        }
        tokio::select! {
            Some(heard) = inbox.recv() => agent.take(heard),
            () = &mut alarm, if due.is_some() => agent.ring(),
            Some(_ended) = agent.tasks.join_next(), if !agent.tasks.is_empty() => {}
        }
    }
}

/// Keeps one connection to one master, and listens there.
async fn stay_connected(index: usize, address: String, doors: Doors, heard: mpsc::UnboundedSender<Heard>) {
    let mut pause = Duration::from_millis(50);
    // What is left of the last connection, until there is the next one.
    let mut left = None;
    loop {
        let stream = reach(&address, &doors[index]).await;
        drop(left.take());
        if let Ok(Connected { mut body, lost, buried }) = connect(index, &address, stream, &heard).await {
            pause = Duration::from_millis(50);
            tokio::select! {
                _ended = listen(index, &mut body, &heard) => {}
                _lost = lost => {}
            }
            left = Some((body, buried));
        }
        if heard.send(Heard::Lost(index)).is_err() {
            return;
        }
        let wait = pause.mul_f64(rand::rng().random_range(0.5..1.5));
        tokio::time::sleep(wait).await;
        pause = (pause * 2).min(Duration::from_secs(5));
    }
}

/// Passes on what a master says, until it ends.
async fn listen(
    index: usize,
    body: &mut Incoming,
    heard: &mpsc::UnboundedSender<Heard>,
) -> anyhow::Result<()> {
    let mut decoder = Decoder::new(1 << 20);
    while let Some(frame) = body.frame().await {
        let Ok(data) = frame?.into_data() else { continue };
        decoder.push(&data);
        while let Some(record) = decoder.next_record()? {
            heard.send(Heard::News(index, wire::decode::<News>(MediaType::Protobuf, &record)?))?;
        }
    }
    Ok(())
}

/// Connects as soon as the master is there. Until then one agent tries for all of this process: each would have a host of its own, and
/// thousands that knock at a dead master take the processors from what is measured.
async fn reach(address: &str, door: &Mutex<()>) -> TcpStream {
    let _turn = door.lock().await;
    loop {
        match TcpStream::connect(address).await {
            Ok(stream) => return stream,
            Err(_) => tokio::time::sleep(KNOCK).await,
        }
    }
}

/// A connection, with what the master says on it about who leads.
struct Connected {
    body: Incoming,
    /// Resolves when the connection is lost.
    lost: oneshot::Receiver<Infallible>,
    /// Once this is dropped, what is left of a lost connection ends.
    buried: oneshot::Sender<Infallible>,
}

async fn connect(
    index: usize,
    address: &str,
    stream: TcpStream,
    heard: &mpsc::UnboundedSender<Heard>,
) -> anyhow::Result<Connected> {
    stream.set_nodelay(true)?;
    let (tell, mut lost) = oneshot::channel();
    let (buried, burial) = oneshot::channel();
    let wire = Wire::new(stream, tell, burial);
    let (mut sender, connection) = handshake(TokioExecutor::new(), TokioIo::new(wire)).await?;
    #[expect(clippy::disallowed_methods, reason = "ends with its connection")]
    tokio::spawn(connection);
    let request = Request::get(format!("http://{address}/tepui/v1/masters"))
        .header("accept", MediaType::Protobuf.as_str())
        .body(Full::default())?;
    let answer = tokio::select! {
        answer = sender.send_request(request) => answer?,
        _lost = &mut lost => anyhow::bail!("lost"),
    };
    anyhow::ensure!(answer.status() == 200, "{}", answer.status());
    let _ = heard.send(Heard::Connected(index, sender));
    Ok(Connected { body: answer.into_body(), lost, buried })
}

impl Simulated {
    fn take(&mut self, heard: Heard) {
        match heard {
            Heard::Connected(index, sender) => {
                let master = &mut self.masters[index];
                (master.sender, master._left) = (Some(sender), None);
                self.count.connected.fetch_add(1, Ordering::Relaxed);
            }
            Heard::Lost(index) => {
                let master = &mut self.masters[index];
                (master.sender, master.news) = (None, None);
                if self.link.is_some_and(|(linked, _)| linked == index) {
                    master._left = self.calls.take();
                    self.leave();
                    self.input(Input::LinkDown);
                    self.seek_after(RETRY);
                }
            }
            Heard::News(index, news) => {
                self.masters[index].news = Some(news);
                let known = self.link.map(|(linked, _)| linked);
                if let Some((leader, spread_ms)) = self.leader().filter(|(leader, _)| known != Some(*leader))
                {
                    tracing::trace!(leader, "another master leads");
                    self.seek_after(Duration::from_millis(spread_ms.into()));
                }
            }
            Heard::Event(stream, event) => {
                if self.link.is_some_and(|(_, current)| current == stream) {
                    self.input(Input::MasterEvent(event));
                }
            }
            Heard::Taken(stream, call) => {
                if self.link.is_some_and(|(_, current)| current == stream) {
                    self.input(Input::Taken(call));
                }
            }
            Heard::Closed(stream) => {
                if self.link.is_some_and(|(_, current)| current == stream) {
                    self.leave();
                    self.input(Input::LinkDown);
                    self.seek_after(RETRY);
                }
            }
        }
    }

    /// The master that says that it leads, in the highest epoch, and over how long to spread.
    fn leader(&self) -> Option<(usize, u32)> {
        let said = self.masters.iter().enumerate().filter_map(|(index, one)| {
            let news = one.news.as_ref().filter(|news| news.serving())?;
            one.sender.as_ref().map(|_| (news.epoch(), index, news.spread_ms()))
        });
        said.max().map(|(_, index, spread_ms)| (index, spread_ms))
    }

    fn seek_after(&mut self, longest: Duration) {
        let at = Instant::now() + longest.mul_f64(rand::rng().random());
        self.seek_at = Some(self.seek_at.map_or(at, |known| known.min(at)));
    }

    fn leave(&mut self) {
        self.link = None;
        self.calls = None;
    }

    /// Does what is due.
    fn ring(&mut self) {
        let now = Instant::now();
        if self.wake_at.take_if(|at| *at <= now).is_some() {
            self.input(Input::Tick);
        }
        if self.seek_at.take_if(|at| *at <= now).is_some() {
            self.seek();
        }
    }

    /// Goes to the leader, if it is not there.
    fn seek(&mut self) {
        let Some((leader, _)) = self.leader() else { return };
        if self.link.is_some_and(|(linked, _)| linked == leader) {
            return;
        }
        self.leave();
        self.streams += 1;
        self.link = Some((leader, self.streams));
        self.input(Input::LinkUp);
    }

    fn input(&mut self, input: Input) {
        let mut inputs = vec![input];
        while let Some(input) = inputs.pop() {
            let mono_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            let mut effects = Vec::new();
            self.core.handle(Now { mono_ms, wall_ms: 1_700_000_000_000 + mono_ms }, input, &mut effects);
            let mut follow = Vec::new();
            for effect in effects {
                match effect {
                    // There is no disk: what is written is durable.
                    Effect::Checkpoint { id, .. } => follow.push(Input::Checkpointed { id }),
                    Effect::Send(call) => self.send(call),
                    Effect::Reconnect { .. } => {
                        self.leave();
                        self.seek_after(RETRY);
                    }
                    Effect::Launch(launch) => follow.push(Input::Launched { task: launch.task, pid: 1 }),
                    Effect::Kill { task, .. } => {
                        let exit = Exit::Status { status: 9, kill_asked: true };
                        follow.push(Input::Exited { task, exit });
                    }
                    Effect::WakeAt { mono_ms } => {
                        self.wake_at = Some(self.begun + Duration::from_millis(mono_ms));
                    }
                    Effect::Note(Note::Registered { epoch, .. }) => self.count.registered(epoch),
                    _nothing_to_do => {}
                }
            }
            // In their order.
            inputs.extend(follow.into_iter().rev());
        }
    }

    fn send(&mut self, call: Box<Call>) {
        let Some((index, stream)) = self.link else { return };
        let opens = matches!(call.r#type(), Type::Register | Type::Attach);
        if !opens {
            if let Some(calls) = &self.calls {
                let _ = calls.send(call);
            }
            return;
        }
        let Some(sender) = self.masters[index].sender.clone() else {
            let _ = self.heard.send(Heard::Closed(stream));
            return;
        };
        let (calls, queue) = mpsc::unbounded_channel();
        self.calls = Some(calls);
        let talk = Talk { sender, address: self.masters[index].address.clone(), secret: self.secret.clone() };
        let heard = self.heard.clone();
        self.tasks.spawn(async move {
            let _ = talk.carry(call, queue, stream, &heard).await;
            let _ = heard.send(Heard::Closed(stream));
        });
    }
}

/// One conversation with one master.
struct Talk {
    sender: SendRequest<Full<Bytes>>,
    address: String,
    secret: Arc<str>,
}

impl Talk {
    async fn post(&mut self, call: &Call, stream: Option<&str>) -> anyhow::Result<Response<Incoming>> {
        let mut request = Request::post(format!("http://{}/tepui/v1/agent", self.address))
            .header("content-type", MediaType::Protobuf.as_str())
            .header("tepui-cluster-secret", &*self.secret);
        if let Some(stream) = stream {
            request = request.header("tepui-agent-stream-id", stream);
        }
        let body = Full::new(wire::encode(MediaType::Protobuf, call));
        let answer = self.sender.send_request(request.body(body)?).await?;
        anyhow::ensure!(answer.status().is_success(), "{}", answer.status());
        Ok(answer)
    }

    async fn carry(
        mut self,
        first: Box<Call>,
        mut queue: mpsc::UnboundedReceiver<Box<Call>>,
        stream: u64,
        heard: &mpsc::UnboundedSender<Heard>,
    ) -> anyhow::Result<()> {
        let answer = self.post(&first, None).await?;
        let id = answer.headers().get("tepui-agent-stream-id").context("a stream id")?.to_str()?.to_owned();
        let mut body = answer.into_body();
        let reads = async {
            let mut decoder = Decoder::new(16 << 20);
            while let Some(frame) = body.frame().await {
                let Ok(data) = frame?.into_data() else { continue };
                decoder.push(&data);
                while let Some(record) = decoder.next_record()? {
                    let event = wire::decode::<Event>(MediaType::Protobuf, &record)?;
                    heard.send(Heard::Event(stream, Box::new(event)))?;
                }
            }
            anyhow::Ok(())
        };
        let writes = async {
            while let Some(mut call) = queue.recv().await {
                // What waits travels together, as a real agent's calls do.
                while call.more.len() + 1 < TOGETHER
                    && call.r#type() != Type::Tell
                    && let Ok(next) = queue.try_recv()
                {
                    call.more.push(*next);
                }
                self.post(&call, Some(&id)).await?;
                heard.send(Heard::Taken(stream, call))?;
            }
            anyhow::Ok(())
        };
        tokio::select! {
            ended = reads => ended,
            ended = writes => ended,
        }
    }
}
