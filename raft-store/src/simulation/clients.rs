//! Simulated clients. Each writes registers and counters, one command at a time, on any replica that reports itself as
//! the leader, and occasionally reads.
//!
//! A client always retries a rejected command, and sometimes one with an unknown outcome. Outcomes are passed to the
//! invariant checker.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::dice::Dice;
use super::machine::{Command, Effect, State, lock};
use super::replica::Process;
use crate::error::ProposeError;
use crate::status::{Applied, Lead};

/// Client timeout in milliseconds.
const PATIENCE_MS: u64 = 3_000;

/// Outcome of a client request.
pub(super) enum Outcome {
    Done(Applied),
    /// The last command in the state that was read, and the index that the read barrier returned.
    Read(Option<u64>, u64),
    /// Rejected without effect, for this reason.
    Refused(String),
    Unknown,
}

struct Waiting {
    command: Option<Command>,
    /// Highest index acknowledged before the request.
    floor: Option<u64>,
    replica: u64,
    until: u64,
}

struct Client {
    number: u64,
    waiting: Option<Waiting>,
    /// Command to retry.
    again: Option<Command>,
    idle_until: u64,
}

/// An outcome that has just become known.
pub(super) struct Told {
    pub(super) client: u32,
    pub(super) command: Option<Command>,
    pub(super) floor: Option<u64>,
    pub(super) outcome: Outcome,
}

/// Pending outcomes, each with its client and request number.
type Outcomes = Arc<Mutex<Vec<(u32, u64, Outcome)>>>;

/// All simulated clients.
pub(super) struct Clients {
    all: Vec<Client>,
    outcomes: Outcomes,
    dice: Dice,
    attempts: u64,
    turns: Vec<u64>,
}

impl Clients {
    pub(super) fn new(count: usize, seed: u64) -> Clients {
        let client = || Client { number: 0, waiting: None, again: None, idle_until: 0 };
        Clients {
            all: (0..count).map(|_| client()).collect(),
            outcomes: Outcomes::default(),
            dice: Dice::new(seed),
            attempts: 0,
            turns: vec![0; count],
        }
    }

    /// Returns the clients that are ready to send a request.
    pub(super) fn idle(&mut self, now: u64) -> Vec<u32> {
        let idle = |client: &Client| client.waiting.is_none() && client.idle_until <= now;
        (0..).zip(&self.all).filter(|(_, client)| idle(client)).map(|(number, _)| number).collect()
    }

    pub(super) fn waiting(&self) -> usize {
        self.all.iter().filter(|client| client.waiting.as_ref().is_some_and(|w| w.command.is_some())).count()
    }

    /// Sends one client's request to a replica that reports itself as the leader.
    pub(super) fn ask(
        &mut self,
        number: u32,
        now: u64,
        replica: u64,
        process: &Process,
        lead: &Lead,
        floor: Option<u64>,
    ) {
        let Some(client) = self.all.get_mut(number as usize) else { return };
        let _clock = process.enter();
        self.turns[number as usize] += 1;
        let turn = self.turns[number as usize];
        let until = now + PATIENCE_MS;
        let outcomes = Arc::clone(&self.outcomes);
        if client.again.is_none() && self.dice.percent(10) {
            client.waiting = Some(Waiting { command: None, floor, replica, until });
            let (store, lead, state) = (process.store.clone(), lead.clone(), Arc::clone(&process.state));
            process.spawn(async move {
                let outcome = match store.read_barrier(&lead).await {
                    Ok(barrier) => read(&state, barrier),
                    Err(e) => Outcome::Refused(e.to_string()),
                };
                lock(&outcomes).push((number, turn, outcome));
            });
            return;
        }
        self.attempts += 1;
        let mut command = match client.again.take() {
            Some(again) => again,
            None => {
                client.number += 1;
                let value = self.dice.number();
                let place = u8::try_from(self.dice.between(0, 4)).unwrap_or(0);
                let effect = if self.dice.percent(50) {
                    Effect::Set { register: place, value }
                } else {
                    Effect::Add { counter: place, amount: value % 100 }
                };
                Command { client: number, number: client.number, attempt: 0, term: 0, effect }
            }
        };
        command.attempt = self.attempts;
        command.term = lead.term;
        client.waiting = Some(Waiting { command: Some(command), floor, replica, until });
        let proposed = process.store.propose(lead, command.encode());
        process.spawn(async move {
            let outcome = match tokio::time::timeout(Duration::from_millis(PATIENCE_MS), proposed).await {
                Ok(Ok(applied)) => Outcome::Done(applied),
                Ok(Err(ProposeError::Unknown(_))) | Err(_) => Outcome::Unknown,
                Ok(Err(e)) => Outcome::Refused(e.to_string()),
            };
            lock(&outcomes).push((number, turn, outcome));
        });
    }

    /// Marks the pending requests to a crashed replica as unknown.
    pub(super) fn lost(&mut self, replica: u64) {
        let mut outcomes = lock(&self.outcomes);
        for ((number, client), turn) in (0..).zip(&self.all).zip(&self.turns) {
            if client.waiting.as_ref().is_some_and(|waiting| waiting.replica == replica) {
                outcomes.push((number, *turn, Outcome::Unknown));
            }
        }
    }

    /// Returns the new outcomes, in an order that is independent of their arrival.
    pub(super) fn told(&mut self, now: u64) -> Vec<Told> {
        let mut outcomes = std::mem::take(&mut *lock(&self.outcomes));
        for ((number, client), turn) in (0..).zip(&self.all).zip(&self.turns) {
            // The replica's process is paused, so the request's own timeout cannot fire.
            if client.waiting.as_ref().is_some_and(|waiting| waiting.until + 50 < now) {
                outcomes.push((number, *turn, Outcome::Unknown));
            }
        }
        outcomes.sort_by_key(|(number, turn, _)| (*number, *turn));
        let mut told = Vec::new();
        for (number, turn, outcome) in outcomes {
            let Some(client) = self.all.get_mut(number as usize) else { continue };
            if self.turns[number as usize] != turn {
                continue;
            }
            let Some(waiting) = client.waiting.take() else { continue };
            let (low, high) = match &outcome {
                Outcome::Done(_) | Outcome::Read(..) => (0, 20),
                Outcome::Refused(_) => (1, 30),
                Outcome::Unknown => (1, 100),
            };
            client.idle_until = now + self.dice.between(low, high);
            client.again = match &outcome {
                Outcome::Refused(_) => waiting.command,
                Outcome::Unknown if self.dice.percent(50) => waiting.command,
                _ => None,
            };
            told.push(Told { client: number, command: waiting.command, floor: waiting.floor, outcome });
        }
        told
    }
}

fn read(state: &Mutex<State>, barrier: u64) -> Outcome {
    Outcome::Read(lock(state).last_index, barrier)
}
