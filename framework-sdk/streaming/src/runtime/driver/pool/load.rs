//! The load of a pool: how long its batches wait for slots that more executors could run in parallel.

use std::time::Duration;

use tokio::time::Instant;

/// The load since a driver started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SlotLoad {
    pub(crate) busy_ms: u64,
    /// Number of batches that have left input unread.
    pub(crate) backlogs: u64,
}

#[derive(Debug, Default)]
pub(super) struct LoadMeter {
    /// Excludes the current stretch.
    busy_time: Duration,
    busy_since: Option<Instant>,
    backlogs: u64,
}

impl LoadMeter {
    pub(super) fn set_busy(&mut self, is_busy: bool, now: Instant) {
        if let Some(since) = self.busy_since.take() {
            self.busy_time += now - since;
        }
        if is_busy {
            self.busy_since = Some(now);
        }
    }

    pub(super) fn add_backlog(&mut self) {
        self.backlogs += 1;
    }

    pub(super) fn read(&self, now: Instant) -> SlotLoad {
        let busy_time = self.busy_time + self.busy_since.map_or(Duration::ZERO, |since| now - since);
        SlotLoad {
            busy_ms: u64::try_from(busy_time.as_millis()).unwrap_or(u64::MAX),
            backlogs: self.backlogs,
        }
    }
}
