//! Reference implementation of windowed counts and sums, computed from all records at once. Tests use it as an oracle.

use std::collections::BTreeMap;

use crate::language::job::Window;

/// A record's key, time and amount.
pub(crate) type Record = (u8, i64, i64);

/// Count and sum, by window start, window end and key.
pub(crate) type WindowSums = BTreeMap<(i64, i64, u8), (i64, i64)>;

pub(crate) fn window_sums(window: Window, records: &[Record]) -> WindowSums {
    let mut windows = WindowSums::new();
    let mut add = |start, end, (key, _, amount): Record| {
        let sums = windows.entry((start, end, key)).or_default();
        *sums = (sums.0 + 1, sums.1 + amount);
    };
    let (size, every, offset) = match window {
        Window::Tumbling { size_ms, offset_ms } => (size_ms, size_ms, offset_ms),
        Window::Hopping { size_ms, every_ms, offset_ms } => (size_ms, every_ms, offset_ms),
        Window::Session { session_gap_ms: gap } => {
            let mut sorted = records.to_vec();
            sorted.sort_unstable();
            for session in sorted.chunk_by(|a, b| a.0 == b.0 && b.1 - a.1 < gap) {
                let (start, end) = (session[0].1, session[session.len() - 1].1 + gap);
                session.iter().for_each(|record| add(start, end, *record));
            }
            return windows;
        }
        other => panic!("{other:?} has no reference here"),
    };
    for record in records {
        let time = record.1;
        let mut start = (time - size - offset).div_euclid(every) * every + offset;
        while start <= time {
            if time < start + size {
                add(start, start + size, *record);
            }
            start += every;
        }
    }
    windows
}
