//! Rate limiter for log lines whose frequency is controlled by peers.
//!
//! Suppressed lines are counted, so that the caller can report them. The caller supplies the time and does the logging.

const WINDOW_MS: u64 = 1_000;

/// Allows a fixed number of log lines per second, and counts the suppressed ones.
#[derive(Clone, Debug)]
pub struct Lines {
    per_second: u32,
    /// Start of the current one-second window.
    window_start_ms: u64,
    passed: u32,
    left_out: u64,
}

impl Lines {
    /// Creates a limiter that allows `per_second` lines per one-second window. A window starts at its first line.
    pub fn new(per_second: u32) -> Self {
        Self { per_second, window_start_ms: 0, passed: 0, left_out: 0 }
    }

    /// Returns whether a line may be logged now. Call [`left_out`](Self::left_out) first, so that the suppressed count
    /// is logged before the line.
    pub fn pass(&mut self, now_ms: u64) -> bool {
        if self.is_window_over(now_ms) {
            self.window_start_ms = now_ms;
            self.passed = 0;
        }

        if self.passed < self.per_second {
            self.passed += 1;
            return true;
        }
        self.left_out = self.left_out.saturating_add(1);
        false
    }

    /// Returns and resets the number of suppressed lines, once their window has ended.
    pub fn left_out(&mut self, now_ms: u64) -> Option<u64> {
        if self.left_out == 0 || !self.is_window_over(now_ms) {
            return None;
        }
        Some(std::mem::take(&mut self.left_out))
    }

    /// Returns whether the current window has ended. A clock that starts below one second or goes backward is harmless;
    /// going backward only lengthens the window.
    fn is_window_over(&self, now_ms: u64) -> bool {
        now_ms >= self.window_start_ms.saturating_add(WINDOW_MS)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_limited_and_the_rest_is_counted() {
        let mut lines = Lines::new(3);
        let written = (0..1_000).filter(|_| lines.pass(5_000)).count();
        assert_eq!(written, 3);
        assert_eq!(lines.left_out(5_999), None, "the window has not ended");
        assert_eq!(lines.left_out(6_000), Some(997));
        assert_eq!(lines.left_out(6_000), None, "the count is reported once");
        assert!(lines.pass(6_000));
        // Infrequent lines are always logged, and no count is reported.
        for at in (7_000..20_000).step_by(400) {
            assert!(lines.pass(at), "{at}");
            assert_eq!(lines.left_out(at), None);
        }
    }

    #[test]
    fn the_rate_is_enforced_and_every_line_is_logged_or_counted() {
        let mut lines = Lines::new(5);
        let (mut written, mut counted) = (0_u64, 0);
        for at in 0..10_000_u64 {
            counted += lines.left_out(at).unwrap_or(0);
            written += u64::from(lines.pass(at));
        }
        counted += lines.left_out(11_000).unwrap_or(0);
        assert_eq!((written, written + counted), (50, 10_000));
    }

    #[test]
    fn a_stopped_or_rewound_clock_does_not_reset_the_limit() {
        let mut lines = Lines::new(1);
        assert!(lines.pass(0) && !lines.pass(0));
        assert!(lines.pass(50_000) && !lines.pass(10));
        assert_eq!(lines.left_out(10), None);
    }
}
