//! Election history: the latest changes of leader that this process has seen, and their reasons.

use std::collections::VecDeque;

use tokio::time::Instant;

use crate::health::facts::{Election, ElectionKind};

const MAX_ELECTIONS: usize = 32;

#[derive(Default)]
pub(crate) struct ElectionHistory {
    /// The latest term that had a leader.
    term: Option<u64>,
    /// Why that leadership ends.
    ending: ElectionKind,
    elections: VecDeque<(Instant, Election)>,
}

impl ElectionHistory {
    /// Records why the leadership of `term` is about to end.
    pub(crate) fn record_ending(&mut self, term: u64, kind: ElectionKind) {
        if self.term == Some(term) {
            self.ending = kind;
        }
    }

    pub(super) fn record_leader(&mut self, now: Instant, term: u64) {
        if self.term >= Some(term) {
            return;
        }

        let kind = std::mem::take(&mut self.ending);
        if self.term.replace(term).is_some() {
            self.elections.push_back((now, Election { term, kind, ..Election::default() }));
        }
        if self.elections.len() > MAX_ELECTIONS {
            self.elections.pop_front();
        }
    }

    pub(crate) fn list(&self, now: Instant) -> Vec<Election> {
        self.elections.iter().map(|(at, election)| Election { age: now - *at, ..*election }).collect()
    }
}
