//! Gaps of a schedule: the periods that its cursor has jumped over, in which no time has had a run.
//!
//! After the clock has gone back, a driver cannot know whether it was wrong before or is wrong now. Either way, it
//! repeats nothing by continuing in a gap.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

const MAX_GAPS: usize = 8;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct ScheduleGaps {
    /// In the order of their times.
    gaps: VecDeque<Gap>,
    /// While the schedule runs in the gaps, this replaces its cursor.
    cursor_ms: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
struct Gap {
    after_ms: u64,
    until_ms: u64,
}

impl ScheduleGaps {
    pub(crate) fn is_empty(&self) -> bool {
        self.gaps.is_empty()
    }

    pub(crate) fn cursor_ms(&self) -> Option<u64> {
        self.cursor_ms
    }

    /// Records a period that the cursor has just jumped over.
    pub(crate) fn insert(&mut self, after_ms: u64, until_ms: u64) {
        let position = self.gaps.partition_point(|gap| gap.after_ms < after_ms);
        self.gaps.insert(position, Gap { after_ms, until_ms });
        if self.gaps.len() > MAX_GAPS {
            self.gaps.pop_front();
        }
    }

    /// Returns the end of the gap that the cursor is in.
    pub(crate) fn end_ms(&self) -> Option<u64> {
        let cursor_ms = self.cursor_ms?;
        self.gaps.iter().map(|gap| gap.until_ms).find(|until_ms| *until_ms > cursor_ms)
    }

    /// Puts the cursor at `time_ms` or at the next gap, and leaves the gaps if there is none.
    pub(crate) fn seek(&mut self, time_ms: u64) {
        let gap = self.gaps.iter_mut().find(|gap| gap.until_ms > time_ms);
        self.cursor_ms = gap.map(|gap| {
            gap.after_ms = gap.after_ms.max(time_ms);
            gap.after_ms
        });
    }

    /// Moves the cursor forward, and uses up the times that it passes.
    pub(crate) fn advance(&mut self, time_ms: u64) {
        let Some(cursor_ms) = self.cursor_ms else { return };
        self.gaps.retain(|gap| !(cursor_ms + 1..=time_ms).contains(&gap.until_ms));
        self.seek(time_ms.max(cursor_ms));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::records::{RecordId, decode, encode};

    #[test]
    fn format_1_is_stable() {
        assert!(matches!(RecordId::parse("gaps.nightly"), Some(("nightly", RecordId::Gaps))));

        let stored = *include_bytes!("../../../../../tests/fixtures/schedule-gaps-1/gaps.nightly");
        let gaps: ScheduleGaps = decode(&stored).unwrap();
        assert_eq!((gaps.cursor_ms(), gaps.end_ms()), (Some(20), Some(30)));
        assert_eq!(encode(&gaps).to_vec(), stored);
    }
}
