//! A simulated agent: a real agent core whose tasks start instantly and whose disk writes complete instantly. This
//! module also decides which master the agent registers with, and when.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use rand::Rng;
use tepui_agent_core::checkpoint::State;
use tepui_agent_core::{Agent, Config, Effect, Exit, Input, LogEvent, Now};
use tepui_proto::tepui::agent_link::{Call, call::Type};
use tepui_proto::tepui::masters::News;
use tepui_scheduler_testing::agent_info;
use tokio::time::Instant;

use crate::Fleet;
use crate::talk::Talk;

/// Resources of each agent, more than the benchmark uses.
const RESOURCES: &str = "cpus:64;mem:65536";
const RETRY: Duration = Duration::from_millis(200);

/// Connection state for one master.
#[derive(Default)]
struct Master {
    sender: Option<SendRequest<Bytes>>,
    /// The master's epoch and re-registration spread in milliseconds, if it claims to be the leader.
    leads: Option<(u64, u32)>,
}

/// An agent core together with its connections and timers.
pub(crate) struct Simulated {
    fleet: Rc<Fleet>,
    place: usize,
    core: Agent,
    masters: Vec<Master>,
    /// The master with which the agent is registered or registering.
    link: Option<usize>,
    talk: Option<Talk>,
    begun: Instant,
    wake_at: Option<Instant>,
    seek_at: Option<Instant>,
    /// The current timer. All its other timers in the queue are stale.
    alarm: Option<Instant>,
}

impl Simulated {
    pub(crate) fn new(fleet: Rc<Fleet>, number: usize, place: usize) -> Self {
        let info = agent_info(&format!("simulated-{number}"), RESOURCES);
        let mut config = Config::new(info, "127.0.0.1", rand::rng().random());
        config.boot_id = uuid::Uuid::new_v4().to_string();
        Self {
            core: Agent::new(config, State::default()),
            masters: fleet.masters.iter().map(|_| Master::default()).collect(),
            fleet,
            place,
            link: None,
            talk: None,
            begun: Instant::now(),
            wake_at: None,
            seek_at: None,
            alarm: None,
        }
    }

    pub(crate) fn connected(&mut self, master: usize, sender: SendRequest<Bytes>) {
        self.masters[master].sender = Some(sender);
    }

    /// Handles the loss of the connection to a master. Returns the objects that must be dropped together with the
    /// connection.
    pub(crate) fn lost(&mut self, master: usize) -> (Option<SendRequest<Bytes>>, Option<Talk>) {
        let sender = std::mem::take(&mut self.masters[master]).sender;
        if self.link != Some(master) {
            return (sender, None);
        }
        let talk = self.talk.take();
        self.break_off();
        self.settle();
        (sender, talk)
    }

    pub(crate) fn hear_news(&mut self, master: usize, news: &News) {
        self.masters[master].leads = news.serving().then(|| (news.epoch(), news.spread_ms()));
        if let Some((_, spread_ms)) = self.other_leader() {
            self.seek_after(Duration::from_millis(spread_ms.into()));
            self.settle();
        }
    }

    /// Processes any data received from this master.
    pub(crate) fn hear(&mut self, master: usize) {
        while let Some(talk) = self.talk.as_mut().filter(|_| self.link == Some(master)) {
            match talk.heard() {
                Ok(Some(input)) => self.input(input),
                Ok(None) => break,
                Err(_) => self.break_off(),
            }
        }
        self.settle();
    }

    /// Handles an expired timer.
    pub(crate) fn ring(&mut self, alarm: Instant) {
        if self.alarm.take_if(|counts| *counts == alarm).is_none() {
            return;
        }
        let now = Instant::now();
        if self.wake_at.take_if(|at| *at <= now).is_some() {
            self.input(Input::Tick);
        }
        if self.seek_at.take_if(|at| *at <= now).is_some()
            && let Some((leader, _)) = self.other_leader()
        {
            (self.link, self.talk) = (Some(leader), None);
            self.input(Input::LinkUp);
        }
        self.settle();
    }

    /// Ends a turn: sends the pending calls and sets the timer.
    fn settle(&mut self) {
        if self.link.is_some() && self.talk.as_mut().is_none_or(|talk| talk.go_on(&self.fleet).is_err()) {
            self.break_off();
        }
        let due = [self.wake_at, self.seek_at].into_iter().flatten().min();
        if let Some(due) = due.filter(|due| self.alarm.is_none_or(|set| *due < set)) {
            self.alarm = Some(due);
            self.fleet.alarms.borrow_mut().push(Reverse((due, self.place)));
        }
    }

    /// Returns the master that claims leadership in the highest epoch, and its spread, unless the agent is already
    /// linked to it.
    fn other_leader(&self) -> Option<(usize, u32)> {
        let said = self.masters.iter().enumerate().filter_map(|(master, one)| Some((one.leads?, master)));
        let ((_, spread_ms), master) = said.max()?;
        (self.link != Some(master)).then_some((master, spread_ms))
    }

    fn seek_after(&mut self, longest: Duration) {
        let at = Instant::now() + longest.mul_f64(rand::rng().random());
        self.seek_at = Some(self.seek_at.map_or(at, |known| known.min(at)));
    }

    fn leave(&mut self) {
        (self.link, self.talk) = (None, None);
        // Otherwise wait until the next leader announces itself.
        if self.other_leader().is_some() {
            self.seek_after(RETRY);
        }
    }

    fn break_off(&mut self) {
        self.leave();
        self.input(Input::LinkDown);
    }

    fn input(&mut self, input: Input) {
        let (mut next, mut inputs, mut effects) = (Some(input), Vec::new(), Vec::new());
        while let Some(input) = next {
            let mono_ms = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
            self.core.handle(Now { mono_ms, wall_ms: 1_700_000_000_000 + mono_ms }, input, &mut effects);
            let before = inputs.len();
            for effect in effects.drain(..) {
                match effect {
                    // There is no disk: every checkpoint is durable at once.
                    Effect::Checkpoint { id, .. } => inputs.push(Input::Checkpointed { id }),
                    Effect::Send(call) => self.send(call),
                    Effect::Reconnect { .. } => self.leave(),
                    Effect::Launch(launch) => inputs.push(Input::Launched { task: launch.task, pid: 1 }),
                    Effect::Kill { task, .. } => {
                        inputs.push(Input::Exited {
                            task,
                            exit: Exit::Status { status: 9, kill_requested: true },
                        });
                    }
                    Effect::WakeAt { mono_ms } => {
                        self.wake_at = Some(self.begun + Duration::from_millis(mono_ms));
                    }
                    Effect::Log(LogEvent::Registered { epoch, .. }) => self.fleet.one_registered(epoch),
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
            self.talk = sender.and_then(|sender| Talk::open(&self.fleet, master, sender, &call).ok());
        } else if let Some(talk) = &mut self.talk {
            talk.add(call);
        }
    }
}
