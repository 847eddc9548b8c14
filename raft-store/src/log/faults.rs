//! Disk fault injection, for in-process tests and for real processes. Disabled unless a control file is configured.
//!
//! The file is re-read before every sync and holds lines of the form `delay MILLISECONDS`, `fail` or `free BYTES`.
//! Other lines are ignored, so a partially written file is harmless.

use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, thread};

/// Fault injector driven by an optional control file.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults {
    file: Option<PathBuf>,
}

/// Parsed contents of the control file.
#[derive(Debug, Default, PartialEq, Eq)]
struct Told {
    delay: Duration,
    fail: bool,
    free: Option<u64>,
}

impl Faults {
    pub(crate) fn told_by(file: Option<&Path>) -> Faults {
        Faults { file: file.map(Path::to_owned) }
    }

    /// Injects the configured delay or failure. Blocks.
    pub(crate) fn before_sync(&self) -> io::Result<()> {
        let told = self.told();
        if !told.delay.is_zero() {
            thread::sleep(told.delay);
        }
        if told.fail { Err(io::Error::other("injected fsync failure")) } else { Ok(()) }
    }

    /// Returns the injected free disk space in bytes, if any.
    pub(crate) fn free(&self) -> Option<u64> {
        self.told().free
    }

    fn told(&self) -> Told {
        let text = self.file.as_ref().and_then(|file| std::fs::read_to_string(file).ok());
        text.map(|text| parse(&text)).unwrap_or_default()
    }
}

fn parse(text: &str) -> Told {
    let mut told = Told::default();
    for line in text.lines() {
        let mut words = line.split_whitespace();
        match (words.next(), words.next().and_then(|word| word.parse().ok())) {
            (Some("delay"), Some(ms)) => told.delay = Duration::from_millis(ms),
            (Some("fail"), _) => told.fail = true,
            (Some("free"), Some(bytes)) => told.free = Some(bytes),
            _ => {}
        }
    }
    told
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_lines_are_parsed_and_others_ignored() {
        let told = Told { delay: Duration::from_millis(5), fail: true, free: Some(7) };
        assert_eq!(parse("delay 5\nfree 7\nnonsense\ndelay x\nfail\n"), told);
        assert_eq!(parse(""), Told::default());
        Faults::default().before_sync().unwrap();
    }
}
