//! Modeled network: partitions, and the streams between clients and masters. A stream delivers in order with delays,
//! and breaks permanently once anything on it is lost.

use std::collections::{BTreeMap, BTreeSet};

use super::agenda::Micros;

/// A network endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Place {
    Master(usize),
    Agent(usize),
    Framework(usize),
    /// A driver process, by index. It has the connectivity of the agent that it runs on.
    Driver(usize),
    /// The cluster operator.
    Operator,
}

/// One open stream from a client to a master.
#[derive(Clone, Debug)]
pub(crate) struct Stream {
    pub(crate) client: Place,
    /// The incarnation of the client that opened the stream.
    pub(crate) client_life: u64,
    pub(crate) master: usize,
    pub(crate) master_life: u64,
    pub(crate) broken: bool,
    /// Time of the latest delivery in each direction, which keeps deliveries in order.
    pub(crate) to_client_at: Micros,
    pub(crate) to_master_at: Micros,
}

#[derive(Debug, Default)]
pub(crate) struct Network {
    /// Directed links that are blocked.
    blocked: BTreeSet<(Place, Place)>,
    /// Agents whose hosts are isolated until they are removed from this set. `heal` does not affect them.
    pub(crate) away: BTreeSet<usize>,
    pub(crate) streams: BTreeMap<u64, Stream>,
    last: u64,
}

impl Network {
    pub(crate) fn reaches(&self, from: Place, to: Place) -> bool {
        let away = |place| matches!(place, Place::Agent(agent) if self.away.contains(&agent));
        !away(from) && !away(to) && !self.blocked.contains(&(from, to))
    }

    pub(crate) fn block(&mut self, from: Place, to: Place) {
        if from != to {
            self.blocked.insert((from, to));
        }
    }

    pub(crate) fn block_both(&mut self, one: Place, other: Place) {
        self.block(one, other);
        self.block(other, one);
    }

    pub(crate) fn heal(&mut self) {
        self.blocked.clear();
    }

    pub(crate) fn open(
        &mut self,
        client: Place,
        client_life: u64,
        master: usize,
        master_life: u64,
        now: Micros,
    ) -> u64 {
        self.last += 1;
        let stream = Stream {
            client,
            client_life,
            master,
            master_life,
            broken: false,
            to_client_at: now,
            to_master_at: now,
        };
        self.streams.insert(self.last, stream);
        self.last
    }
}
