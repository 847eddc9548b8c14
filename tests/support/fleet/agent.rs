//! A simulated agent: a real agent core whose tasks start instantly and whose disk writes complete instantly. This
//! module also decides which master the agent registers with, and when.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use rand::RngExt;
use tepui_agent_core::checkpoint::State;
use tepui_agent_core::{Agent, Config, Effect, Exit, Input, LogEvent, Now};
use tepui_proto::tepui::agent_link::{Call, call::Type};
use tepui_proto::tepui::masters::News;
use tepui_scheduler_testing::agent_info;
use tokio::time::Instant;

use crate::Fleet;
use crate::session::Session;

/// Resources of each agent, more than the benchmark uses.
const RESOURCES: &str = "cpus:64;mem:65536";
const RETRY_DELAY: Duration = Duration::from_millis(200);

#[derive(Default)]
struct MasterConnection {
    sender: Option<SendRequest<Bytes>>,
    /// The master's epoch and re-registration spread in milliseconds, if it reports that it leads.
    leadership: Option<(u64, u32)>,
}

pub(crate) struct SimulatedAgent {
    fleet: Rc<Fleet>,
    index: usize,
    core: Agent,
    masters: Vec<MasterConnection>,
    /// The master with which the agent is registered or registering.
    link: Option<usize>,
    session: Option<Session>,
    started_at: Instant,
    wake_at: Option<Instant>,
    reconnect_at: Option<Instant>,
    /// The current timer. All its other timers in the queue are stale.
    timer: Option<Instant>,
}

impl SimulatedAgent {
    pub(crate) fn new(fleet: Rc<Fleet>, number: usize, index: usize) -> Self {
        let info = agent_info(&format!("simulated-{number}"), RESOURCES);
        let mut config = Config::new(info, "127.0.0.1", rand::rng().random());
        config.boot_id = uuid::Uuid::new_v4().to_string();
        Self {
            core: Agent::new(config, State::default()),
            masters: fleet.masters.iter().map(|_| MasterConnection::default()).collect(),
            fleet,
            index,
            link: None,
            session: None,
            started_at: Instant::now(),
            wake_at: None,
            reconnect_at: None,
            timer: None,
        }
    }

    pub(crate) fn on_connected(&mut self, master: usize, sender: SendRequest<Bytes>) {
        self.masters[master].sender = Some(sender);
    }

    /// Handles the loss of the connection to a master. Returns the objects that must be dropped together with the
    /// connection.
    pub(crate) fn on_disconnected(&mut self, master: usize) -> (Option<SendRequest<Bytes>>, Option<Session>) {
        let sender = std::mem::take(&mut self.masters[master]).sender;
        if self.link != Some(master) {
            return (sender, None);
        }
        let session = self.session.take();
        self.on_link_failure();
        self.finish_turn();
        (sender, session)
    }

    pub(crate) fn on_leader_update(&mut self, master: usize, update: &News) {
        self.masters[master].leadership = update.serving().then(|| (update.epoch(), update.spread_ms()));
        if let Some((_, spread_ms)) = self.other_leader() {
            self.reconnect_within(Duration::from_millis(spread_ms.into()));
            self.finish_turn();
        }
    }

    pub(crate) fn on_data(&mut self, master: usize) {
        while let Some(session) = self.session.as_mut().filter(|_| self.link == Some(master)) {
            match session.next_input() {
                Ok(Some(input)) => self.input(input),
                Ok(None) => break,
                Err(_) => self.on_link_failure(),
            }
        }
        self.finish_turn();
    }

    pub(crate) fn on_timer(&mut self, timer: Instant) {
        if self.timer.take_if(|current| *current == timer).is_none() {
            return;
        }
        let now = Instant::now();
        if self.wake_at.take_if(|at| *at <= now).is_some() {
            self.input(Input::Tick);
        }
        if self.reconnect_at.take_if(|at| *at <= now).is_some()
            && let Some((leader, _)) = self.other_leader()
        {
            (self.link, self.session) = (Some(leader), None);
            self.input(Input::LinkUp);
        }
        self.finish_turn();
    }

    /// Ends a turn: sends the pending calls and sets the timer.
    fn finish_turn(&mut self) {
        if self.link.is_some()
            && self.session.as_mut().is_none_or(|session| session.flush(&self.fleet).is_err())
        {
            self.on_link_failure();
        }
        let due = [self.wake_at, self.reconnect_at].into_iter().flatten().min();
        if let Some(due) = due.filter(|due| self.timer.is_none_or(|set| *due < set)) {
            self.timer = Some(due);
            self.fleet.timers.borrow_mut().push(Reverse((due, self.index)));
        }
    }

    /// Returns the master that reports leadership in the highest epoch, and its spread, unless the agent is already
    /// linked to it.
    fn other_leader(&self) -> Option<(usize, u32)> {
        let leaders = self
            .masters
            .iter()
            .enumerate()
            .filter_map(|(master, connection)| Some((connection.leadership?, master)));
        let ((_, spread_ms), master) = leaders.max()?;
        (self.link != Some(master)).then_some((master, spread_ms))
    }

    fn reconnect_within(&mut self, max_delay: Duration) {
        let at = Instant::now() + max_delay.mul_f64(rand::rng().random());
        self.reconnect_at = Some(self.reconnect_at.map_or(at, |earlier| earlier.min(at)));
    }

    fn drop_link(&mut self) {
        (self.link, self.session) = (None, None);
        // Otherwise wait until the next leader announces itself.
        if self.other_leader().is_some() {
            self.reconnect_within(RETRY_DELAY);
        }
    }

    fn on_link_failure(&mut self) {
        self.drop_link();
        self.input(Input::LinkDown);
    }

    fn input(&mut self, input: Input) {
        let (mut next, mut inputs, mut effects) = (Some(input), Vec::new(), Vec::new());
        while let Some(input) = next {
            let mono_ms = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.core.handle(Now { mono_ms, wall_ms: 1_700_000_000_000 + mono_ms }, input, &mut effects);
            let before = inputs.len();
            for effect in effects.drain(..) {
                match effect {
                    // There is no disk: every checkpoint is durable at once.
                    Effect::Checkpoint { id, .. } => inputs.push(Input::Checkpointed { id }),
                    Effect::Send(call) => self.send(call),
                    Effect::Reconnect { .. } => self.drop_link(),
                    Effect::Launch(launch) => {
                        inputs.push(Input::Launched { task: launch.task, pid: 1 });
                    }
                    Effect::Kill { task, .. } => {
                        inputs.push(Input::Exited {
                            task,
                            exit: Exit::Status { status: 9, kill_requested: true },
                        });
                    }
                    Effect::WakeAt { mono_ms } => {
                        self.wake_at = Some(self.started_at + Duration::from_millis(mono_ms));
                    }
                    Effect::Log(LogEvent::Registered { epoch, .. }) => self.fleet.on_registered(epoch),
                    _nothing_to_do => {}
                }
            }
            // `inputs` is a stack, so reverse the new ones to handle them in order.
            inputs[before..].reverse();
            next = inputs.pop();
        }
    }

    fn send(&mut self, call: Box<Call>) {
        let Some(master) = self.link else { return };
        if matches!(call.r#type(), Type::Register | Type::Attach) {
            let sender = self.masters[master].sender.clone();
            self.session = sender.and_then(|sender| Session::open(&self.fleet, master, sender, &call).ok());
        } else if let Some(session) = &mut self.session {
            session.enqueue(call);
        }
    }
}
