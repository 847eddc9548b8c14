//! Panes: the stretches of time between one start or end of a hopping window and the next.
//!
//! All records of a pane are in the same windows. So a record updates one group, that of its key and pane, and a window
//! is combined from its panes when it closes. There is one pane per hop, or two if the size is no multiple of the hop.

use super::calendar_windows::CalendarWindows;
use super::fixed_windows::{FixedWindows, RecentStart};
use crate::language::job::Job;

/// Event times are limited to this, which leaves room for several of the longest windows before an overflow.
const MAX_EVENT_MS: i64 = i64::MAX - (1 << 41);

/// Returns the greatest number of groups that a row updates.
pub(crate) fn count_groups_per_row(job: &Job) -> u64 {
    if has_panes(job) { 1 } else { job.count_windows_per_record() }
}

/// Returns whether the groups of a job are panes. A window that is emitted while it is open needs groups of its own.
pub(super) fn has_panes(job: &Job) -> bool {
    job.allows_panes() && !job.has_updating_windows()
}

/// Hopping windows that are computed from panes. Windows and panes are identified by their starts.
#[derive(Clone)]
pub(super) enum SlidingWindows {
    Fixed(FixedWindows),
    Calendar(CalendarWindows),
}

impl SlidingWindows {
    /// Returns the pane that `event_ms` falls into, unless all its windows have ended at the watermark.
    #[inline]
    pub(super) fn find_open_pane(
        &self,
        event_ms: i64,
        watermark_ms: Option<i64>,
        recent: &mut RecentStart,
    ) -> Option<i64> {
        let event_ms = event_ms.clamp(-MAX_EVENT_MS, MAX_EVENT_MS);
        let pane_ms = match self {
            Self::Fixed(windows) => windows.find_pane(event_ms, recent),
            Self::Calendar(windows) => windows.find_pane(event_ms),
        };

        let is_late = watermark_ms.is_some_and(|at| event_ms < at && self.find_last_end(pane_ms) <= at);
        (!is_late).then_some(pane_ms)
    }

    /// Returns the end of the last window that starts by `time_ms`.
    pub(super) fn find_last_end(&self, time_ms: i64) -> i64 {
        match self {
            Self::Fixed(windows) => windows.end(windows.find_latest(time_ms)),
            Self::Calendar(windows) => windows.end(time_ms),
        }
    }

    /// Returns the first window that ends after `time_ms`.
    pub(super) fn find_first_open(&self, time_ms: i64) -> i64 {
        match self {
            Self::Fixed(windows) => {
                self.find_next(windows.find_latest(time_ms.saturating_sub(windows.size_ms)))
            }
            Self::Calendar(windows) => windows.find_first_open(time_ms),
        }
    }

    /// Returns the window after the one that starts at `start_ms`.
    pub(super) fn find_next(&self, start_ms: i64) -> i64 {
        match self {
            Self::Fixed(windows) => start_ms.saturating_add(windows.every_ms),
            Self::Calendar(windows) => windows.find_next(start_ms),
        }
    }
}
