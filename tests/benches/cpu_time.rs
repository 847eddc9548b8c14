//! CPU time of a process, read from `/proc`.

use std::fs;

use anyhow::Context;

/// Linux reports these times in hundredths of a second.
pub(super) const TICKS_PER_SECOND: f64 = 100.0;

/// Returns the user plus system CPU seconds of all threads of a process since it started.
pub(super) fn seconds(pid: i32) -> anyhow::Result<f64> {
    let line =
        fs::read_to_string(format!("/proc/{pid}/stat")).with_context(|| format!("read /proc/{pid}/stat"))?;
    parse_stat(&line).with_context(|| format!("parse the CPU times of process {pid}"))
}

/// Sums `utime` and `stime`, fields 14 and 15 of proc_pid_stat(5).
fn parse_stat(line: &str) -> Option<f64> {
    // Field 2 is the name in parentheses, which may itself contain spaces and parentheses.
    let (_, rest) = line.rsplit_once(')')?;
    let mut times = rest.split_whitespace().skip(11).map_while(|field| field.parse::<f64>().ok());
    Some((times.next()? + times.next()?) / TICKS_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_and_system_time_are_summed_for_any_process_name() {
        let line = "7 (a) b (c) S 1 7 7 0 -1 4194560 900 0 0 0 250 150 9000 8000 20 0 4 0 5 1 2";
        assert_eq!(parse_stat(line), Some(4.0));
        assert_eq!(parse_stat("7 (cut) S 1 7 7 0 -1 4194560 900 0 0 0 250"), None);
        assert!(seconds(std::process::id().cast_signed()).unwrap() >= 0.0);
    }
}
