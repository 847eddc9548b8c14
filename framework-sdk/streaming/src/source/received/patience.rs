//! Grace timers: track how long each of several problems has persisted.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// A set of timers, keyed by problem.
#[derive(Debug, Default)]
pub(super) struct Patience {
    since: BTreeMap<String, Instant>,
    /// The problems seen in this round.
    seen: BTreeSet<String>,
}

impl Patience {
    /// Notes that the problem persists, and returns how long it has lasted without interruption.
    pub(super) fn waited(&mut self, what: &str) -> Duration {
        self.seen.insert(what.to_owned());
        self.since.entry(what.to_owned()).or_insert_with(Instant::now).elapsed()
    }

    /// Starts a new round and drops the timers of problems not seen in the last one.
    pub(super) fn next_round(&mut self) {
        let seen = std::mem::take(&mut self.seen);
        self.since.retain(|what, _| seen.contains(what));
    }

    /// Resets all timers.
    pub(super) fn reset(&mut self) {
        self.since.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interruption_resets_the_timer() {
        let mut patience = Patience::default();
        patience.waited("a");
        patience.waited("b");
        std::thread::sleep(Duration::from_millis(5));
        patience.next_round();
        let waited = patience.waited("a");
        assert!(waited >= Duration::from_millis(5));
        patience.next_round();
        assert!(patience.waited("b") < waited);
        patience.reset();
        assert!(patience.waited("a") < waited);
    }
}
