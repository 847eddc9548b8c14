//! The hour that repeats when clocks go back: which of its two passes a local time in an ordered log belongs to.
//!
//! A log enters the second pass when its time steps back by at least half of the repeated span. The decision needs only
//! the previous record of the same split, so it does not depend on where slots and batches begin.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{DAY_MS, Zone};

/// No zone sets its clocks back by more.
pub(crate) const MAX_SHIFT_MS: i64 = 3 * 3_600_000;
/// Nor by less.
const MIN_SHIFT_MS: i64 = 30 * 60_000;
/// A record of the first pass may follow those of the second by this much.
const MAX_DISORDER_MS: i64 = 5 * 60_000;
/// A split without a mark is reported as undecided, so this bound loses nothing in silence.
const MAX_MARKS: usize = 4096;
/// A mark is dropped once all splits that are being read are this far beyond it.
const MARK_RETENTION_MS: i64 = 7 * DAY_MS;

/// A local time that occurs twice.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RepeatedTime {
    pub(crate) first_ms: i64,
    /// The distance to the second occurrence.
    pub(crate) shift_ms: i64,
}

impl Zone {
    /// Returns whether the clocks go back within `reach_ms` of an instant.
    pub(crate) fn goes_back_near(&self, ms: i64, reach_ms: i64) -> bool {
        self.offset_ms(ms.saturating_sub(reach_ms)) > self.offset_ms(ms.saturating_add(reach_ms))
    }

    /// Returns both occurrences, if the wall clock of `first_ms` comes again.
    pub(crate) fn find_repeated(&self, first_ms: i64) -> Option<RepeatedTime> {
        let shift_ms = self.offset_ms(first_ms) - self.offset_ms(first_ms.saturating_add(MAX_SHIFT_MS));
        let comes_again = shift_ms > 0 && self.to_local_ms(first_ms + shift_ms) == self.to_local_ms(first_ms);
        comes_again.then_some(RepeatedTime { first_ms, shift_ms })
    }
}

/// The time of a split's last record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalMark {
    pub(crate) ms: i64,
    /// It was taken for the first pass, which a step back has yet to confirm.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_first_pass: bool,
    /// It was taken for the second pass.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_second_pass: bool,
}

impl LocalMark {
    fn new(ms: i64) -> Self {
        Self { ms, is_first_pass: false, is_second_pass: false }
    }

    /// Returns whether its pass is in doubt if the next record has `ms`, which occurs only once. The log then has left
    /// the hour without repeating it, or runs backward. A nearer time is a straggler, or has an offset.
    #[inline]
    fn is_doubted_by(self, ms: i64) -> bool {
        let is_unconfirmed = self.is_first_pass || (self.is_second_pass && ms < self.ms);
        is_unconfirmed && ms.abs_diff(self.ms) > MIN_SHIFT_MS.unsigned_abs()
    }
}

/// The marks of splits, by name.
pub(crate) type LocalMarks = BTreeMap<String, LocalMark>;

/// Adds the marks that a batch has left to the `stored` ones, and keeps only those that a later batch may need.
pub(crate) fn update_marks(stored: &mut LocalMarks, latest: LocalMarks, zone: &Zone) {
    let Some(earliest_ms) = latest.values().map(|mark| mark.ms).min() else { return };
    stored.retain(|_, mark| mark.ms > earliest_ms.saturating_sub(MARK_RETENTION_MS));

    for (split, mark) in latest {
        stored.remove(&split);
        if stored.len() < MAX_MARKS && zone.goes_back_near(mark.ms, DAY_MS) {
            stored.insert(split, mark);
        }
    }
}

/// Follows the times of consecutive records of one split.
#[derive(Debug, Default)]
pub(crate) struct LocalOrder {
    pub(crate) previous: Option<LocalMark>,
    /// The time of the first record that it has seen.
    pub(crate) start_ms: Option<i64>,
    /// The order has not shown the pass of some record.
    pub(crate) is_undecided: bool,
    /// The index of a column with a repeated time about which the order says nothing.
    pub(crate) guessed_column: Option<usize>,
}

impl LocalOrder {
    /// Notes a time that has only one meaning.
    #[inline]
    pub(crate) fn pass(&mut self, ms: i64) {
        self.is_undecided |= self.previous.is_some_and(|previous| previous.is_doubted_by(ms));
        self.start_ms.get_or_insert(ms);
        self.previous = Some(LocalMark::new(ms));
    }

    /// Returns the instant of a time that has two.
    pub(crate) fn place(&mut self, time: RepeatedTime, zone: &Zone) -> i64 {
        let RepeatedTime { first_ms, shift_ms } = time;
        let first = LocalMark { is_first_pass: true, ..LocalMark::new(first_ms) };
        let second = LocalMark { is_second_pass: true, ..LocalMark::new(first_ms + shift_ms) };
        self.start_ms.get_or_insert(first_ms);

        let follows = |mark: LocalMark, previous: LocalMark| previous.ms < mark.ms + shift_ms / 2;
        let has_gone_back = |previous: LocalMark| {
            previous.ms > first_ms && zone.offset_ms(previous.ms) != zone.offset_ms(first_ms)
        };
        let mark = match self.previous {
            // A straggler does not take the log back to the first pass.
            Some(previous) if has_gone_back(previous) && previous.ms <= first_ms + MAX_DISORDER_MS => {
                return first_ms;
            }
            Some(previous) if !has_gone_back(previous) && follows(first, previous) => first,
            Some(previous) if follows(second, previous) => second,
            _ => {
                self.is_undecided = true;
                first
            }
        };

        self.previous = Some(mark);
        mark.ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::language::time::{format_rfc3339_ms, parse_timestamp};

    /// Returns the times in UTC of a log in Berlin, and whether any is a guess.
    fn read(log: &str) -> (String, bool) {
        let zone = Zone::from_name("Europe/Berlin").unwrap();
        let mut order = LocalOrder::default();
        let mut times = Vec::new();
        for time in log.split(' ') {
            let mut ms = parse_timestamp(&format!("2024-10-27 {time}"), Some(&zone)).unwrap();
            match zone.find_repeated(ms) {
                Some(repeated) => ms = order.place(repeated, &zone),
                None => order.pass(ms),
            }
            times.push(format_rfc3339_ms(ms)[11..16].to_owned());
        }
        (times.join(" "), order.is_undecided)
    }

    #[test]
    fn a_step_back_begins_the_second_pass_and_anything_else_is_reported() {
        for (log, expected, is_undecided) in [
            ("01:30 02:00 02:30 02:00 02:30 03:00", "23:30 00:00 00:30 01:00 01:30 02:00", false),
            (
                "01:59 02:20 02:05 02:58 02:01 02:59 02:02 02:50",
                "23:59 00:20 00:05 00:58 01:01 00:59 01:02 01:50",
                false,
            ),
            ("01:50 02:50 02:10 03:01 02:59 01:50 02:10", "23:50 00:50 01:10 02:01 01:59 23:50 00:10", true),
            ("01:50 02:01 01:59 02:50 02:10 03:01 02:59", "23:50 00:01 23:59 00:50 01:10 02:01 01:59", false),
            ("03:00 02:40 02:20 02:40 02:20 01:50", "02:00 01:40 01:20 01:40 01:20 23:50", true),
            ("01:00 02:00 02:00 03:00", "23:00 00:00 00:00 02:00", true),
            ("02:10", "00:10", true),
            ("09:00 02:10", "08:00 00:10", true),
        ] {
            assert_eq!(read(log), (expected.to_owned(), is_undecided), "{log}");
        }
    }
}
