//! One simulated agent: a real core, whose tasks run at once and whose disk is always done. Owns to which master it goes, and when.

use std::cmp::Reverse;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use rand::Rng;
use tepui_agent_core::checkpoint::State;
use tepui_agent_core::{Agent, Config, Effect, Exit, Input, Note, Now};
use tepui_proto::tepui::agent_link::{Call, call::Type};
use tepui_proto::tepui::masters::News;
use tepui_scheduler_testing::agent_info;
use tokio::time::Instant;

use crate::Fleet;
use crate::talk::Talk;

/// What each of them has: more than the benchmark uses.
const RESOURCES: &str = "cpus:64;mem:65536";
const RETRY: Duration = Duration::from_millis(200);

/// What it has of one master while it is connected.
#[derive(Default)]
struct Master {
    sender: Option<SendRequest<Bytes>>,
    /// Its epoch and over how long to spread, if it says that it leads.
    leads: Option<(u64, u32)>,
}

/// See the module.
pub(crate) struct Simulated {
    fleet: Rc<Fleet>,
    place: usize,
    core: Agent,
    masters: Vec<Master>,
    /// Where it is registered, or tries to be.
    link: Option<usize>,
    talk: Option<Talk>,
    begun: Instant,
    wake_at: Option<Instant>,
    seek_at: Option<Instant>,
    /// The one of its alarms that counts.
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

    /// The connection to a master is lost. Returns what is to be buried with it.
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

    /// Something may have come from this master.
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

    /// Does what is due.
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

    /// Ends a turn: what was to be said leaves, and the alarm is set.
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

    /// The master that says that it leads, in the highest epoch, and over how long to spread; unless this agent is there.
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
        // Else it waits for the word of the next one.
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
                    // There is no disk: what is written is durable.
                    Effect::Checkpoint { id, .. } => inputs.push(Input::Checkpointed { id }),
                    Effect::Send(call) => self.send(call),
                    Effect::Reconnect { .. } => self.leave(),
                    Effect::Launch(launch) => inputs.push(Input::Launched { task: launch.task, pid: 1 }),
                    Effect::Kill { task, .. } => {
                        inputs
                            .push(Input::Exited { task, exit: Exit::Status { status: 9, kill_asked: true } });
                    }
                    Effect::WakeAt { mono_ms } => {
                        self.wake_at = Some(self.begun + Duration::from_millis(mono_ms));
                    }
                    Effect::Note(Note::Registered { epoch, .. }) => self.fleet.one_registered(epoch),
                    _nothing_to_do => {}
                }
            }
            // In their order.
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
