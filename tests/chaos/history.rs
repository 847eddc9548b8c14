//! Online linearizability checker for the registers. It performs no I/O.
//!
//! It processes each invocation and response as it happens, tracks every state that a register can be in given the
//! history so far, and reports a violation when none is left.
//!
//! This is the Wing and Gong search with Lowe's just-in-time linearization: each register is checked separately, and an
//! operation is linearized only when a response requires it. An operation with an unknown outcome may take effect at
//! any later time, or never.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;

/// Number of a register's recent events that are printed with a violation.
const TOLD: usize = 24;
/// Number of recent log indexes for which the version that was read is kept.
const FOLLOWED: usize = 1_000;
/// Maximum number of candidate states. Beyond it, the checker abandons the register and reports a violation.
const MOST: usize = 20_000;

/// An operation on a register.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Action {
    Read,
    /// Writes a unique value if the register is at the expected version.
    Cas {
        expected: u64,
        value: u64,
    },
}

/// The response to an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Answer {
    /// A read returned this version and value. Both are 0 if the register does not exist.
    Found { version: u64, value: u64 },
    /// A write succeeded and produced this version.
    Written { version: u64 },
    /// A write found this version instead of the expected one.
    Conflict { version: u64 },
}

/// Outcome of an operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Ok(Answer),
    /// The operation definitely had no effect.
    Failed,
    /// The operation may have taken effect, or may do so later.
    Unknown,
}

/// ID of an operation on a register.
pub(super) type Id = u64;

/// A candidate state: the result of one possible linearization of the history so far.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct World {
    version: u64,
    value: u64,
    /// Operations that are linearized but have not returned, with the response that each must return.
    done: BTreeMap<Id, Answer>,
}

impl World {
    /// Returns the state after linearizing this operation.
    fn after(&self, id: Id, action: Action) -> World {
        let mut next = self.clone();
        let answer = match action {
            Action::Read => Answer::Found { version: self.version, value: self.value },
            Action::Cas { expected, value } if expected == self.version => {
                next.version += 1;
                next.value = value;
                Answer::Written { version: next.version }
            }
            Action::Cas { .. } => Answer::Conflict { version: self.version },
        };
        next.done.insert(id, answer);
        next
    }
}

/// Checker state of one register.
#[derive(Debug)]
struct Register {
    worlds: BTreeSet<World>,
    /// Operations that are pending or have an unknown outcome.
    open: BTreeMap<Id, Action>,
    unknown: BTreeSet<Id>,
    told: VecDeque<String>,
    given_up: bool,
    /// Versions that reads returned, by the log index of the read.
    indexed: BTreeMap<u64, u64>,
}

/// Checker state of all registers.
#[derive(Debug, Default)]
pub(super) struct Histories {
    registers: BTreeMap<String, Register>,
    next: Id,
    pub(super) violations: Vec<String>,
    pub(super) counts: Counts,
}

/// Number of operations by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub ok: u64,
    pub failed: u64,
    pub unknown: u64,
}

impl fmt::Display for Counts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ok, {} failed, {} unknown", self.ok, self.failed, self.unknown)
    }
}

impl Histories {
    /// Records an invocation. Must be called before the request is sent.
    pub(super) fn invoke(&mut self, key: &str, action: Action) -> Id {
        self.next += 1;
        let id = self.next;
        let register = self.registers.entry(key.to_owned()).or_default();
        register.open.insert(id, action);
        register.tell(format!("{id} invoked {action:?}"));
        id
    }

    /// Records that an operation returned or that its client timed out.
    pub(super) fn complete(&mut self, key: &str, id: Id, outcome: Outcome) {
        match outcome {
            Outcome::Ok(_) => self.counts.ok += 1,
            Outcome::Failed => self.counts.failed += 1,
            Outcome::Unknown => self.counts.unknown += 1,
        }
        let Some(register) = self.registers.get_mut(key).filter(|register| !register.given_up) else {
            return;
        };
        register.tell(format!("{id} returned {outcome:?}"));
        let possible = match outcome {
            Outcome::Ok(answer) => register.returned(id, answer),
            Outcome::Failed => register.failed(id),
            Outcome::Unknown => register.unknown(id),
        };
        if let Err(why) = possible {
            register.given_up = true;
            let told = register.told.make_contiguous().join("\n    ");
            self.violations.push(format!("register {key} is not linearizable: {why}\n    {told}"));
        }
    }
}

impl Histories {
    /// Records that a read at log index `index` returned `version`. Versions must be monotonic in the log index,
    /// whichever masters serve the reads.
    pub(super) fn indexed(&mut self, key: &str, index: u64, version: u64) {
        let Some(register) = self.registers.get_mut(key) else { return };
        let before = register.indexed.range(..=index).next_back().map(|(at, version)| (*at, *version));
        let after = register.indexed.range(index..).next().map(|(at, version)| (*at, *version));
        for (at, other) in [before, after].into_iter().flatten() {
            if (at.cmp(&index) != other.cmp(&version)) && (other != version) {
                self.violations.push(format!(
                    "register {key} is at version {other} at index {at} and at version {version} at index {index}"
                ));
            }
        }
        register.indexed.insert(index, version);
        if register.indexed.len() > FOLLOWED {
            register.indexed.pop_first();
        }
    }
}

impl Default for Register {
    fn default() -> Self {
        Register {
            worlds: BTreeSet::from([World::default()]),
            open: BTreeMap::new(),
            unknown: BTreeSet::new(),
            told: VecDeque::new(),
            given_up: false,
            indexed: BTreeMap::new(),
        }
    }
}

impl Register {
    fn tell(&mut self, what: String) {
        if self.told.len() == TOLD {
            self.told.pop_front();
        }
        self.told.push_back(what);
    }

    fn returned(&mut self, id: Id, answer: Answer) -> Result<(), String> {
        self.spread()?;
        let fits = |world: &World| world.done.get(&id) == Some(&answer);
        let mut kept = BTreeSet::new();
        for mut world in std::mem::take(&mut self.worlds).into_iter().filter(fits) {
            world.done.remove(&id);
            kept.insert(world);
        }
        self.worlds = kept;
        self.close(id)
    }

    fn failed(&mut self, id: Id) -> Result<(), String> {
        let mut kept = BTreeSet::new();
        for mut world in std::mem::take(&mut self.worlds) {
            // An operation linearized as a conflict had no effect either, so that state remains valid.
            if !matches!(world.done.remove(&id), Some(Answer::Written { .. })) {
                kept.insert(world);
            }
        }
        self.worlds = kept;
        self.close(id)
    }

    fn unknown(&mut self, id: Id) -> Result<(), String> {
        if self.open.get(&id) == Some(&Action::Read) {
            return self.failed(id);
        }
        self.unknown.insert(id);
        self.prune();
        Ok(())
    }

    fn close(&mut self, id: Id) -> Result<(), String> {
        self.open.remove(&id);
        self.prune();
        if self.worlds.is_empty() {
            Err("no ordering of the operations explains the history".to_owned())
        } else {
            Ok(())
        }
    }

    /// Drops writes with an unknown outcome that can no longer take effect.
    fn prune(&mut self) {
        let least = self.worlds.iter().map(|world| world.version).min().unwrap_or_default();
        let over: Vec<Id> = self
            .unknown
            .iter()
            .filter(|id| matches!(self.open.get(id), Some(Action::Cas { expected, .. }) if *expected < least))
            .copied()
            .collect();
        if over.is_empty() {
            return;
        }
        for id in &over {
            self.unknown.remove(id);
            self.open.remove(id);
        }
        let forget = |mut world: World| {
            world.done.retain(|id, _| !over.contains(id));
            world
        };
        self.worlds = std::mem::take(&mut self.worlds).into_iter().map(forget).collect();
    }

    /// Expands the candidate states by linearizing the open operations in every order.
    fn spread(&mut self) -> Result<(), String> {
        let mut new: Vec<World> = self.worlds.iter().cloned().collect();
        while let Some(world) = new.pop() {
            for (id, action) in self.open.iter().filter(|(id, _)| !world.done.contains_key(*id)) {
                let next = world.after(*id, *action);
                // A conflict whose response is lost changes nothing.
                let vain = self.unknown.contains(id) && next.version == world.version;
                if !vain && self.worlds.insert(next.clone()) {
                    new.push(next);
                }
            }
            if self.worlds.len() > MOST {
                return Err("too many candidate states".to_owned());
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
