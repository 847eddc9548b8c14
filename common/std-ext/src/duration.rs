//! Display of durations. New output uses [`format_duration_ms`]; a [`DurationStyle`] keeps another released text.
//!
//! Mesos' wire syntax and all parsing are in `tepui_proto::duration`.

use std::time::Duration;

const SECOND_MS: u64 = 1_000;
const MINUTE_MS: u64 = 60 * SECOND_MS;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;

/// Formats a duration, rounded down: `999 ms`, `1.5 s`, `1 min 1 s`, `26 h 0 min`.
pub fn format_duration_ms(ms: u64) -> String {
    match ms {
        0..SECOND_MS => format!("{ms} ms"),
        SECOND_MS..MINUTE_MS => format!("{} s", (ms / 100) as f64 / 10.0),
        MINUTE_MS..HOUR_MS => format!("{} min {} s", ms / MINUTE_MS, ms % MINUTE_MS / SECOND_MS),
        HOUR_MS.. => format!("{} h {} min", ms / HOUR_MS, ms % HOUR_MS / MINUTE_MS),
    }
}

/// A way to write a duration as a whole number of a single unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DurationStyle {
    /// Rounded down to the largest unit that fits twice: `119 s`, `2 min`.
    Approximate,
    /// Like `Approximate`, for a narrow column: `119s`, `2m`, `30d`.
    Compact,
    /// In the largest unit that divides it: `121 s`, `2 min`.
    Exact,
    /// As the value of a flag: `1500ms`, `120secs`.
    Flag,
}

impl DurationStyle {
    /// Formats a duration, without its fraction of a millisecond.
    pub fn format(self, duration: Duration) -> String {
        self.format_ms(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
    }

    /// Formats a number of milliseconds.
    pub fn format_ms(self, ms: u64) -> String {
        let units = self.units();
        let largest = units.iter().rfind(|(unit_ms, _)| self.allows_unit(*unit_ms, ms));
        let (unit_ms, suffix) = largest.unwrap_or(&units[0]);
        format!("{}{suffix}", ms / unit_ms)
    }

    /// Returns the length and the suffix of each unit, smallest first.
    fn units(self) -> &'static [(u64, &'static str)] {
        match self {
            Self::Approximate => &[(1, " ms"), (SECOND_MS, " s"), (MINUTE_MS, " min"), (HOUR_MS, " h")],
            Self::Compact => &[(SECOND_MS, "s"), (MINUTE_MS, "m"), (HOUR_MS, "h"), (DAY_MS, "d")],
            Self::Exact => {
                &[(1, " ms"), (SECOND_MS, " s"), (MINUTE_MS, " min"), (HOUR_MS, " h"), (DAY_MS, " d")]
            }
            Self::Flag => &[(1, "ms"), (SECOND_MS, "secs")],
        }
    }

    fn allows_unit(self, unit_ms: u64, ms: u64) -> bool {
        match self {
            Self::Approximate | Self::Compact => ms >= 2 * unit_ms,
            Self::Exact | Self::Flag if ms == 0 => unit_ms == SECOND_MS,
            Self::Exact | Self::Flag => ms.is_multiple_of(unit_ms),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DurationStyle::{Approximate, Compact, Exact, Flag};
    use super::*;

    #[test]
    fn every_style_keeps_its_released_text() {
        let cases = [
            (0, "0 ms", ["0 ms", "0s", "0 s", "0secs"]),
            (999, "999 ms", ["999 ms", "0s", "999 ms", "999ms"]),
            (1_999, "1.9 s", ["1999 ms", "1s", "1999 ms", "1999ms"]),
            (2_000, "2 s", ["2 s", "2s", "2 s", "2secs"]),
            (60_000, "1 min 0 s", ["60 s", "60s", "1 min", "60secs"]),
            (119_000, "1 min 59 s", ["119 s", "119s", "119 s", "119secs"]),
            (120_000, "2 min 0 s", ["2 min", "2m", "2 min", "120secs"]),
            (3_660_000, "1 h 1 min", ["61 min", "61m", "61 min", "3660secs"]),
            (7_200_000, "2 h 0 min", ["2 h", "2h", "2 h", "7200secs"]),
            (172_800_000, "48 h 0 min", ["48 h", "2d", "2 d", "172800secs"]),
        ];

        for (ms, default, styled) in cases {
            let duration = Duration::from_millis(ms);
            assert_eq!(format_duration_ms(ms), default);
            assert_eq!([Approximate, Compact, Exact, Flag].map(|style| style.format(duration)), styled);
        }
    }
}
