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
        let shifted = event_ms.saturating_sub(self.offset_ms);
        let number = shifted.div_euclid(self.every_ms);
        let latest = number.saturating_mul(self.every_ms).saturating_add(self.offset_ms);
        iter::successors(Some(latest), move |start| {
            let earlier = start.checked_sub(self.every_ms)?;
            (event_ms.saturating_sub(earlier) < self.size_ms).then_some(earlier)
        })
    }

    /// Returns the end of the window that starts at `window_start`.
    pub(super) fn end(self, window_start: i64) -> i64 {
        window_start.saturating_add(self.size_ms)
    }
}
