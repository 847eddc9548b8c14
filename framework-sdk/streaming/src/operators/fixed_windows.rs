//! Window assignment for fixed-size windows: tumbling (adjacent) and hopping (overlapping).

use std::iter;

/// Windows `[k·every + offset, k·every + offset + size)` from the Unix epoch. `every` is at most `size`, so every
/// instant is in at least one window.
#[derive(Clone, Copy)]
pub(super) struct FixedWindows {
    pub(super) size_ms: i64,
    pub(super) every_ms: i64,
    pub(super) offset_ms: i64,
}

impl FixedWindows {
    /// Returns the starts of the windows that `event_ms` falls into, latest first.
    pub(super) fn covering(self, event_ms: i64) -> impl Iterator<Item = i64> {
        iter::successors(Some(self.find_latest(event_ms)), move |start| {
            let earlier = start.checked_sub(self.every_ms)?;
            (event_ms.saturating_sub(earlier) < self.size_ms).then_some(earlier)
        })
    }

    /// Returns the start of the last window that starts by `time_ms`.
    #[inline]
    pub(super) fn find_latest(self, time_ms: i64) -> i64 {
        let number = time_ms.saturating_sub(self.offset_ms).div_euclid(self.every_ms);
        number.saturating_mul(self.every_ms).saturating_add(self.offset_ms)
    }

    /// Returns the last start or end of a window up to `event_ms`.
    #[inline]
    pub(super) fn find_pane(self, event_ms: i64) -> i64 {
        let start_ms = self.find_latest(event_ms);
        let end_ms = start_ms.saturating_add(self.size_ms % self.every_ms);
        if end_ms <= event_ms { end_ms } else { start_ms }
    }

    /// Returns the end of the window that starts at `window_start`.
    pub(super) fn end(self, window_start: i64) -> i64 {
        window_start.saturating_add(self.size_ms)
    }
}
