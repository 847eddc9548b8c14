//! The destination of the log: standard error, or a file that can be reopened after a rotation.

use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Mutex;

use anyhow::Context;
use tepui_std_ext::sync::lock;

static LOG_FILE: Mutex<Option<File>> = Mutex::new(None);

/// Directs the log to a file. After an error, it keeps its destination.
pub(super) fn open(path: &Path) -> anyhow::Result<()> {
    let file = File::options().create(true).append(true).open(path);
    let file = file.with_context(|| format!("open the log file {}", path.display()))?;
    *lock(&LOG_FILE) = Some(file);
    Ok(())
}

/// Writes to the file or, failing that, to standard error. A full disk or a closed terminal is not an error.
pub(super) struct LogWriter;

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut file = lock(&LOG_FILE);
        if file.as_mut().is_none_or(|file| file.write_all(line).is_err()) {
            drop(file);
            let _nowhere_to_report = io::stderr().write_all(line);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
