//! Freed slots: after a very short task, placement waits briefly for the slots of the tasks that are still under way.
//!
//! A round of replication costs more CPU time than several such tasks. The offers stay in the pool meanwhile, where
//! those of one agent are merged into one `ACCEPT`. Directed offers do not wait.

use crate::tasks::Task;

/// A very short task takes less than this from its launch to the report of its end.
const VERY_SHORT_TASK_MS: u64 = 80;
/// How long the slot of a very short task may wait for others.
const MAX_LAUNCH_DELAY_MS: u64 = 20;

/// The slots that wait for others.
#[derive(Default)]
pub(crate) struct FreedSlots {
    count: usize,
    until_ms: Option<u64>,
}

impl FreedSlots {
    /// Adds the slot of a task that has succeeded, if it was very short and did not report its start.
    pub(crate) fn on_success(&mut self, now_ms: u64, task: &Task) {
        if !task.record.delivered && now_ms < task.launched_at_ms + VERY_SHORT_TASK_MS {
            self.count += 1;
            self.until_ms.get_or_insert(now_ms + MAX_LAUNCH_DELAY_MS);
        }
    }

    /// Ends the wait if half of the slots are free, so that one half runs while the other is being launched.
    pub(crate) fn on_offers(&mut self, under_way: usize) {
        if self.count >= under_way {
            self.release();
        }
    }

    /// Ends the wait if it has lasted long enough.
    pub(crate) fn expire(&mut self, now_ms: u64) {
        // The upper bound matters if the wall clock was set back.
        if self.until_ms.is_some_and(|at_ms| !(now_ms + 1..=now_ms + MAX_LAUNCH_DELAY_MS).contains(&at_ms)) {
            self.release();
        }
    }

    pub(crate) fn release(&mut self) {
        *self = Self::default();
    }

    /// Returns until when placement waits, if it does.
    pub(crate) fn deadline_ms(&self) -> Option<u64> {
        self.until_ms
    }
}
