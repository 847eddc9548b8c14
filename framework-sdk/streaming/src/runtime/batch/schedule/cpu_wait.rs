//! CPU wait: how long a thread was runnable, but had no CPU.
//!
//! Unlike the time of a batch, it shows a busy host and nothing else: neither a large batch nor a slow sink adds to it.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Duration;

/// Reads the wait of the thread that has opened it. It stays zero on a kernel without scheduler statistics.
#[derive(Default)]
pub(crate) struct CpuWaitClock {
    file: Option<File>,
}

impl CpuWaitClock {
    pub(crate) fn open() -> Self {
        Self { file: File::open("/proc/thread-self/schedstat").ok() }
    }

    /// Returns the sum of the thread's waits so far.
    pub(crate) fn read(&self) -> Duration {
        let mut buffer = [0; 64];
        let length = self.file.as_ref().and_then(|file| file.read_at(&mut buffer, 0).ok()).unwrap_or(0);
        parse_wait(&buffer[..length]).unwrap_or_default()
    }
}

/// The fields are the nanoseconds on a CPU, the nanoseconds in a run queue, and the number of time slices.
fn parse_wait(line: &[u8]) -> Option<Duration> {
    let field = std::str::from_utf8(line).ok()?.split_whitespace().nth(1)?;
    field.parse().ok().map(Duration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_is_the_second_field() {
        assert_eq!(parse_wait(b"912000 3500000 17\n"), Some(Duration::from_micros(3500)));
        assert_eq!(CpuWaitClock::default().read(), Duration::ZERO);
    }
}
